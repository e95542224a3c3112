"""Shell scripts and standalone programs that the agent installs on a node."""
