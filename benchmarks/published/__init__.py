"""The selection `published`, which writes docs/benchmarks.md, its chart and the README's table."""
