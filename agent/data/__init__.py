"""Finds the places in which the service keeps files, and that cluster.toml does not list."""
