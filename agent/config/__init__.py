"""What a node knows of itself and of its cluster."""
