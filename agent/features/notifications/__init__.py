"""Tells the operator's webhook when the active node changes or something is wrong."""
