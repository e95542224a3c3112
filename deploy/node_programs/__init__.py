"""The programs that commands send to a node, and run there as root.

A node receives the source of a single module, so each one may import only the standard library.
"""
