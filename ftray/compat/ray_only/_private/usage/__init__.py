"""The former name of `ray._common.usage`."""
