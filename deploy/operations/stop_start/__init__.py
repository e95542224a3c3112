"""Carry out `stop` and `start`."""
