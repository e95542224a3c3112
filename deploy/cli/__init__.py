"""Define the click commands and their options. Longer workflows are in `deploy.operations`."""
