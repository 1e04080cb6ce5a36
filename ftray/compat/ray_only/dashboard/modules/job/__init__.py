"""Where Ray defines the classes of `ray.job_submission`."""
