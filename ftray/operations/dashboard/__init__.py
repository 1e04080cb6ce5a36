"""The dashboard: a head's web pages and HTTP API, served by a process of its own."""
