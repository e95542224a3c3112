"""Carry out `publish`, `join` and `user-data`."""
