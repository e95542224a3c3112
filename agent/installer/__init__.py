"""The programs that install and check a service which `[service]` in cluster.toml describes.

They are no part of the agent. The command bundles installer.py and check.py into two files of each
version of the service, so each version brings its own copies. They must work with the agent of
the previous release too. Any change to the code of a module that they import makes the next
`publish --config` a new version.
"""
