"""Find the programs that tests/run.sh has downloaded into the user's real home directory."""

import os
from pathlib import Path

TOOL_CACHE_VARIABLE = "TEST_TOOL_CACHE"  # conftest.py sets this when it replaces HOME.
DEFAULT_DIR = f"{os.environ.get('HOME', '')}/.cache/azure-active-passive-cluster"
TOOL_CACHE_DIR = Path(os.environ.get(TOOL_CACHE_VARIABLE, DEFAULT_DIR))
