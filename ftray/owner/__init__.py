"""The owner of tasks and objects. Every driver and worker has one."""
