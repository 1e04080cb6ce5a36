"""What every driver and worker does for durable actors: it acknowledges their replies, and keeps their objects."""
