"""Ray's usage statistics, of which ftray collects none."""
