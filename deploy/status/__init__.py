"""Fetch the status and history of a running cluster over HTTP, and interpret them."""
