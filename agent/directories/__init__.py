"""Keeps the service's directories on the shared disk, and their local copies out of use."""
