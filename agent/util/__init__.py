"""Tools for all of the agent: files, clocks, programs, the network."""
