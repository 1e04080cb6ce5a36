"""Why work waits: the facts that processes report, the wait-for graph, deadlocks, and the text that users read."""
