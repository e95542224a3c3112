"""Carries out this node's steps of a rollout, and judges the trial of a new version."""
