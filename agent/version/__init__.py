"""Brings a version of the operator's service onto this node."""
