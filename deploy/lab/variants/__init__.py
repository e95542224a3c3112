"""Special kinds of lab nodes, which mainly concern developers of this project.

These are QEMU VMs, nodes installed from an earlier commit, and nodes that are customized like
typical company servers.
"""
