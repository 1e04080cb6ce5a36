"""The client's side: a `Core` whose components send their work to the proxy. Nothing here needs Linux."""
