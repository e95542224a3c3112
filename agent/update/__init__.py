"""How the cluster's software comes to a node, is tried, and goes again."""
