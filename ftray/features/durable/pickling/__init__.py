"""Pickles a durable actor's state, keeps more than plain pickle would, and warns of what a restart would lose."""
