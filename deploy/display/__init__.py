"""Render a cluster's plan, status and history for the terminal or as a plot."""
