"""Carry out `init`, which creates the files of a new project."""
