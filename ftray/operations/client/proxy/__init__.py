"""The driver that stands for a client on the cluster. It never unpickles the client's values or code."""
