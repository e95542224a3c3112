"""The programs that install and check a service which `[service]` in cluster.toml describes.

The agent installs installer.py and check.py in /etc/bootstrap. A version of the service has only a
stub that starts the installer, and a description. Versions from 0.18.0 have their own copies of
both programs instead, which use the same state files.

A node may install a version before it updates its agent, so the installer must work with the
disk.py, setup.py and generator.sh of the previous release too.
"""
