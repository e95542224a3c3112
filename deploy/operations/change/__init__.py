"""Publish any change as a release, and wait for its effect."""
