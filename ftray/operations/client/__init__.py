"""`ftray.init("ftray://HOST:PORT")`: a program uses a cluster through one outgoing connection.

The program is the *client*. Its *proxy* is an ordinary driver on the cluster, which owns its objects and tasks.

- `transport/`: how the two reach each other, and the stream of messages that outlives a connection
- `node/`: the part of a node that starts proxies, and passes connections to them
- `program/`: the core behind the client's API
- `proxy/`: the proxy's process

docs/internals/client.md describes the protocol.
"""
