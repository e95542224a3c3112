"""Utilities for the whole agent: files, clocks, JSON, subprocesses, HTTP and logging."""
