"""Carry out `drill`."""
