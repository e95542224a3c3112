"""Deploys a version in place: exchanges its build on a running node, and can undo that."""
