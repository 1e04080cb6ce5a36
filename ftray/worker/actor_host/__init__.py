"""Runs an actor's calls: in the main thread, on threads, or in asyncio or trio event loops."""
