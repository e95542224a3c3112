"""The click commands and their options."""
