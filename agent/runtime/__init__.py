"""What a run does on its machine, and tells people."""
