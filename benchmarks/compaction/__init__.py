"""The suite `compaction`: how the compaction of its journal delays a head."""
