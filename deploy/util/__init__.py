"""Helpers for files, the checkout and the installed command."""
