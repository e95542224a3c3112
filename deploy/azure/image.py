"""What Azure tells of the machines' image: how it is sold, and which sizes it fits."""

from typing import NamedTuple

from deploy import CommandError
from deploy.azure.client import AzureClient, VmSize, parse_capability_list
from deploy.azure.resources import Body
from deploy.cluster.settings import Settings


class VmImage(NamedTuple):
    """The defaults fit an image of which nothing is known, so it may be one of any generation."""

    purchase_plan: Body | None = None  # that it is sold with
    architecture: str = "x64"
    hyperv_generations: frozenset[str] = frozenset({"V1", "V2"})
    disk_controllers: frozenset[str] = frozenset({"SCSI"})
    has_trusted_launch: bool = False

    @property
    def purchase_body(self) -> Body:
        """What a machine's request says of it."""
        return {"plan": self.purchase_plan} if self.purchase_plan else {}

    @property
    def secure_boot(self) -> str:
        """What the first machines of a cluster get, as in `Kept`."""
        return "true" if self.has_trusted_launch else ""

    def is_compatible_with(self, size: VmSize) -> bool:
        """Whether a machine of this size boots from it, with all that it offers."""
        return (
            self.architecture == size.architecture
            and self.hyperv_generations <= size.hyperv_generations
            and not self.disk_controllers.isdisjoint(size.disk_controllers)
            and (size.has_trusted_launch or not self.has_trusted_launch)
        )


DEFAULT_IMAGE = VmImage(
    hyperv_generations=frozenset({"V2"}),
    disk_controllers=frozenset({"SCSI", "NVME"}),
    has_trusted_launch=True,
)
"""The image of the default settings: few roles allow to ask for it."""


def resolve_image(cloud: AzureClient, settings: Settings) -> VmImage:
    """The image of the settings.

    Refuse one that is not there, or whose terms nobody has accepted.
    """
    if settings.image == Settings.image:
        return DEFAULT_IMAGE
    answer = cloud.get_image_properties(settings.image, settings.region)
    if not answer:
        return VmImage()
    plan = answer.get("plan") or answer.get("purchasePlan")
    if plan and not cloud.has_accepted_terms(plan):
        publisher, product, name = (plan[key] for key in ("publisher", "product", "name"))
        raise CommandError(
            f"image = {settings.image}: nobody has accepted its terms for this subscription: run"
            f" `az vm image terms accept --publisher {publisher} --offer {product} --plan {name}`."
        )
    features = {feature["name"]: feature["value"] for feature in answer.get("features") or []}
    return VmImage(
        purchase_plan=plan,
        architecture=answer.get("architecture") or "x64",
        hyperv_generations=parse_capability_list(answer.get("hyperVGeneration") or "V1"),
        disk_controllers=parse_capability_list(features.get("DiskControllerTypes", "SCSI")),
        has_trusted_launch=features.get("SecurityType", "").lower().startswith("trustedlaunch"),
    )
