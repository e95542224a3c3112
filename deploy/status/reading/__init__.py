"""Fetch the nodes' pages, probe the cluster's addresses, and parse one node's status."""
