"""The checks that need only the project's own files."""
