"""Combine the status of all nodes into verdicts on which the commands act."""
