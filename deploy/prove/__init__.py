"""The `azure prove` command, which tests the project's assumptions against the real Azure."""
