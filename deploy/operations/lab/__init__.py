"""Carry out the `lab` commands."""
