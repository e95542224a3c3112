"""What an operator asks of a running cluster: a release that the nodes go by."""
