"""Merge the nodes' event logs into the history of the cluster."""
