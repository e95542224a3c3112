"""Reads and validates a node's identity, keys, settings and cluster configuration."""
