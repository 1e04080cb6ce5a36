"""Runs a durable actor: its calls are answered only once their effect on its state is held outside its process."""
