"""Find the problems in the nodes' status, and word each with its remedy."""
