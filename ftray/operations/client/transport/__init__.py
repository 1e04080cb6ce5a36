"""The connection between a client and its proxy. Nothing here needs Linux."""
