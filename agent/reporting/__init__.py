"""Report the state of the node to operators. An error here costs only the report."""
