"""Builds, signs and publishes releases: the numbered configurations that the nodes download."""
