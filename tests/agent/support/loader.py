"""Import the agent's modules instead, and use `patch_agent`. This module is about to go."""

import sys

from tests.agent.support.agent_source import SOURCE
from tests.agent.support.patch_agent import IMPORTED_AGENT

vars(IMPORTED_AGENT).update(SOURCE=SOURCE)
sys.modules[__name__] = IMPORTED_AGENT
