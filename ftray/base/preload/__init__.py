"""Forking workers from processes that have imported libraries already (`docs/internals/preloading.md`)."""
