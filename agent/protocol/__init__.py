"""What nodes tell and promise each other, and what outlives a run."""
