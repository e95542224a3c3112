"""The checks that compare a release with the running cluster."""
