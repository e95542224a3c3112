"""Carry out the election's decisions on the node, and report them to operators."""
