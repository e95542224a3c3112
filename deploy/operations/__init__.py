"""Workflows of several steps that the commands run, such as publishing a release or a drill."""
