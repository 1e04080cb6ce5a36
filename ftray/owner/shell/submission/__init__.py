"""The owner side of tasks and actor calls: submission, retries, cancellation and reconstruction."""
