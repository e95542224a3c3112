"""Recover access to a cluster, and replace its keys."""
