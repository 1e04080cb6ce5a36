"""What Ray Serve needs of Ray's core, beyond what all libraries do.

| module | job |
| --- | --- |
| `names` | puts the names below where Serve looks for them |
| `streams` | looks at a generator's next item before it is read |
| `step_functions` | the arithmetic of autoscaling metrics |
| `placement` | label selectors, placement groups and `max_replicas_per_node` |
| `proxies` | keeps the proxies' handles in each replica |
| `replica_grpc` | guards the port on which replicas take calls by gRPC |
| `commands` | connects the `serve` command to a cluster |
"""
