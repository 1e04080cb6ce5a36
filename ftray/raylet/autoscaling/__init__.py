"""The shells of the autoscaler: every node's usage reports, and the service that runs on the leading head."""
