"""Look up a VM image's marketplace plan and its requirements on the VM size."""

from typing import NamedTuple

from deploy import CommandError
from deploy.azure.client import AzureClient, VmSize, parse_capability_list
from deploy.azure.resources import Body
from deploy.cluster.operating_systems import DEBIAN_13, UBUNTU_24_04
from deploy.cluster.settings import Settings


class VmImage(NamedTuple):
    """The requirements of a VM image.

    The defaults describe an unknown image. It may be of either Hyper-V generation, so only VM sizes
    that support both are compatible with it.
    """

    purchase_plan: Body | None = None  # This is the marketplace plan that the image is sold with.
    architecture: str = "x64"
    hyperv_generations: frozenset[str] = frozenset({"V1", "V2"})
    disk_controllers: frozenset[str] = frozenset({"SCSI"})
    has_trusted_launch: bool = False

    @property
    def purchase_body(self) -> Body:
        """Return the marketplace `plan` field for a VM request, or {} if the image needs none."""
        return {"plan": self.purchase_plan} if self.purchase_plan else {}

    @property
    def secure_boot(self) -> str:
        """Return a new cluster's Secure Boot setting: "true", or "" without Trusted Launch."""
        return "true" if self.has_trusted_launch else ""

    def is_compatible_with(self, size: VmSize) -> bool:
        """Return whether a VM of this size can boot the image and use all of its features."""
        return (
            self.architecture == size.architecture
            and self.hyperv_generations <= size.hyperv_generations
            and not self.disk_controllers.isdisjoint(size.disk_controllers)
            and (size.has_trusted_launch or not self.has_trusted_launch)
        )


GENERATION_2_IMAGE = VmImage(
    hyperv_generations=frozenset({"V2"}),
    disk_controllers=frozenset({"SCSI", "NVME"}),
    has_trusted_launch=True,
)
RECORDED_IMAGES = {DEBIAN_13.image: GENERATION_2_IMAGE, UBUNTU_24_04.image: GENERATION_2_IMAGE}
"""The requirements of the usual images, hard-coded because few Azure roles may look them up."""


def resolve_image(client: AzureClient, settings: Settings) -> VmImage:
    """Return the requirements of the configured VM image.

    Raise `CommandError` if the image does not exist, or its marketplace terms are not accepted.
    """
    if settings.image in RECORDED_IMAGES:
        return RECORDED_IMAGES[settings.image]
    properties = client.get_image_properties(settings.image, settings.region)
    if not properties:
        return VmImage()
    # Marketplace images and gallery images use different keys for the plan.
    plan = properties.get("plan") or properties.get("purchasePlan")
    if plan and not client.has_accepted_terms(plan):
        raise CommandError(
            f"The terms of the image {settings.image} have not been accepted for this"
            " subscription. To accept them, run `az vm image terms accept --publisher"
            f" {plan['publisher']} --offer {plan['product']} --plan {plan['name']} --subscription"
            f" {client.scope.subscription}`."
        )
    features = {feature["name"]: feature["value"] for feature in properties.get("features") or []}
    return VmImage(
        purchase_plan=plan,
        architecture=properties.get("architecture") or "x64",
        hyperv_generations=parse_capability_list(properties.get("hyperVGeneration") or "V1"),
        disk_controllers=parse_capability_list(features.get("DiskControllerTypes", "SCSI")),
        has_trusted_launch=features.get("SecurityType", "").lower().startswith("trustedlaunch"),
    )
