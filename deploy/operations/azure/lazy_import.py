"""Import the Azure workflows on demand, because the Azure SDK is optional and slow to load."""

import gc
import importlib
from typing import Any

from deploy import CommandError
from deploy.util.environment import format_install_hint


def import_azure_operations() -> Any:
    """Import and return the Azure workflows, or raise `CommandError` if the SDK is missing.

    The SDK's thousands of classes live as long as the process. Hiding them from the garbage
    collector saves half of the two seconds that importing them and exiting would take.
    """
    gc.disable()
    try:
        return importlib.import_module("deploy.operations.azure.workflows")
    except ModuleNotFoundError as error:
        raise CommandError(
            f"{error.name} is not installed: {format_install_hint('azure')}."
        ) from error
    finally:
        gc.freeze()
        gc.enable()
