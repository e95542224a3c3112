"""The hint about another VM size names no costly special size, and counts cores as Azure does."""

from deploy.azure.capacity import SPECIALIZED_SIZE_PATTERN
from deploy.azure.client import parse_vm_size
from tests.azure.support.fake_azure.sizes import SIZES, Size
from tests.azure.test_new_subscription import run_azure

SPECIALIZED = (
    "NV4ads_V710_v5 NC4as_T4_v3 NG8ads_V620_v1 HB120rs_v3 L2s_v4 M8ms FX2mds_v2 E4-2s_v5 M8-2ms"
)
ORDINARY = "B2als_v2 D2s_v5 D2pls_v6 E2as_v5 E2bs_v5 F1als_v7"


def test_specialized_sizes_are_told_from_ordinary_ones():
    names = f"{SPECIALIZED} {ORDINARY}".split()
    matches = [name for name in names if SPECIALIZED_SIZE_PATTERN.fullmatch(f"Standard_{name}")]
    assert matches == SPECIALIZED.split()


def test_gpu_size_is_not_suggested_although_it_fits_best(newcomer, monkeypatch):
    monkeypatch.setitem(SIZES, "Standard_NV4ads_V710_v5", Size("standardNVadsV710v5Family", 2, 4))
    newcomer.azure.restricted_sizes = ("Standard_B2als_v2",)
    assert "--size Standard_D2s_v5`" in run_azure(newcomer, "up").output


def test_constrained_size_counts_with_all_of_its_cores():
    sku = Size("standardESv5Family", 8, 64).to_sku("Standard_E8-2s_v5", "a", is_restricted=False)
    sku["capabilities"].append({"name": "vCPUsAvailable", "value": "2"})
    assert parse_vm_size(sku).cores == 8
