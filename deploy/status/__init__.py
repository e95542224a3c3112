"""What a cluster answers, and how that is shown."""
