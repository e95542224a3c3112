"""Import the Azure workflows on demand, because the Azure SDK is optional and slow to load."""

import gc
import importlib
from typing import Any

from deploy import CommandError
from deploy.util.environment import format_install_hint


def import_azure_operations() -> Any:
    """The module that needs Azure's packages, loaded only by the verbs that do.

    The SDK's thousands of classes live as long as the process does: keeping the garbage collector
    off them saves half of the 2 s that loading and leaving them behind would take.
    """
    gc.disable()
    try:
        return importlib.import_module("deploy.operations.azure")
    except ModuleNotFoundError as error:
        raise CommandError(
            f"{error.name} is not installed: {format_install_hint('azure')}."
        ) from error
    finally:
        gc.freeze()
        gc.enable()
