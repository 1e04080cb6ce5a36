"""Features that attach to the owner, the worker and the raylet. The runtime packages import none of them."""
