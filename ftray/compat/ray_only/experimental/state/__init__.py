"""The former name of `ray.util.state`."""
