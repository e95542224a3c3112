"""Installs a version: `setup.py` runs its setup script, or `installer.py` for a `[service]`."""
