"""A raylet as a state replica: its copies of durable actors' state, their files on a head, and their maintenance."""
