"""The description of a cluster: its settings, and the nodes and network derived from them."""
