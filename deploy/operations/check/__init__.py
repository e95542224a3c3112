"""Carry out `check`."""
