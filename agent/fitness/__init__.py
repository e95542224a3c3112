"""Judge whether this node is fit to serve. An error in these checks demotes the node."""
