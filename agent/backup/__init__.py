"""`backup.py`, which saves the shared directories with restic, and restores them."""
