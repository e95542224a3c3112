"""Fetches and decrypts the files and the secrets of a version."""
