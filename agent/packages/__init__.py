"""Reads dpkg's database to find the service's packages, and describes them to the other nodes."""
