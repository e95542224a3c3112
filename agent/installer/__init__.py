"""The programs that install and check a service which `[service]` in cluster.toml describes.

They are no part of the agent. The command bundles installer.py and check.py into two files of the
application, so each application version brings its own copies. They must work with agent 0.9.0.
"""
