"""The programs that commands send to a node, and run there as root.

A program arrives together with the modules that it imports from `agent` and from this package. So
it works whatever agent the node has, even a broken one. The command imports these programs too, so
they must also load on Windows.
"""
