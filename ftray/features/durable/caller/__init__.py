"""The part of every driver and worker in durable calls: it acknowledges replies, and keeps the actors' objects."""
