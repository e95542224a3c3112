"""Run commands on the nodes, and read their journals."""
