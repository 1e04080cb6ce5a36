"""Makes `ray.cloudpickle` a package: what Ray has pickled names its submodules."""
