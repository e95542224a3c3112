"""Carry out the decisions of the election on the node. An error here demotes the node."""
