"""The standalone program that reserves and mounts the shared disk on the active node."""
