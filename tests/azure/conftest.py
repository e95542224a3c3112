"""Fixtures of the Azure tests, which are all skipped if the Azure SDK is not installed."""

import pytest

from tests.azure.support.credentials import install_az
from tests.azure.support.fake_azure.az import SCRIPT
from tests.support.quick_openssl import quick_openssl  # noqa: F401 - a fixture


class AzureModule(pytest.Module):
    """A test module that is skipped, before its imports fail, if the Azure SDK is missing."""

    def collect(self):
        pytest.importorskip("azure.mgmt.network", reason="needs the packages of the extra `azure`")
        return super().collect()


def pytest_pycollect_makemodule(module_path, parent):
    return AzureModule.from_parent(parent, path=module_path)


@pytest.fixture
def newcomer(operator):
    """Return an operator with an unused subscription, an SSH key and an `az login` session."""
    for name in ("cluster.toml", "id.pub"):
        (operator.folder / name).unlink()
    operator.environment.pop("AZURE_SUBSCRIPTION_ID")
    install_az(operator, SCRIPT.replace("URL", operator.azure.url))
    operator.azure.az.run(operator.azure, ["login"])
    operator.azure.limits["StaticPublicIPAddresses"] = 0  # This quota is for the retired Basic SKU.
    for name in operator.azure.providers:
        operator.azure.providers[name] = "NotRegistered"
    return operator
