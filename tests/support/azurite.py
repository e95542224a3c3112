"""Azurite, Microsoft's storage emulator, and its well-known account.

See https://learn.microsoft.com/azure/storage/common/storage-use-azurite.
"""

from tests.support.tool_cache import TOOL_CACHE_DIR

ACCOUNT = "devstoreaccount1"
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
AZURITE = TOOL_CACHE_DIR / "azurite/node_modules/.bin/azurite-blob"
