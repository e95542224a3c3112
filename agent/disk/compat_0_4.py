"""Recognize a shared disk that agent 0.4.0 has formatted."""

FORMATTING_TAG_OF_0_4 = b"azure-active-passive-cluster is making a file system on this disk\n"
"""That agent formats the disk again if it finds this tag near the end."""
