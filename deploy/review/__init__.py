"""Checks a project before it is published, and refuses it or warns."""
