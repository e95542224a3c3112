"""Suggests what the operator can do about an error of Azure."""
