"""The parts of tests/lab/test_twin.py, which compares a cluster with its twin: one plain server.

services.py and events.py hold the two tables. sites.py boots the cluster and the twin, and
observers.py has the client and the reader of `status`.
"""
