"""What the pickle of a durable actor's state keeps beyond plain pickle, and warnings about the rest."""
