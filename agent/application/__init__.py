"""The parts of the feature that updates the operator's application (application_update.py)."""
