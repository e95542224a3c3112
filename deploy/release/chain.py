"""Follows the signing keys through a cluster's releases, each of which names the next signers."""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from agent.config.release import Release
from deploy import CommandError
from deploy.release.edit import deserialize_release
from deploy.release.signing import find_signature_error


class UnverifiedRelease(NamedTuple):
    """The files of a release, as anyone who can write to the site may have left them."""

    generation: int
    source: str  # This names the file in messages.
    data: bytes
    signature: bytes

    def is_signed_by(self, signers: str) -> bool:
        """Return whether one of the keys in an `allowed_signers` text has signed the release."""
        return not find_signature_error(self.data, self.signature, signers)


class ReleaseChain:
    """The verified releases, oldest first, and the keys that may sign the next release."""

    def __init__(self, signers: str) -> None:
        self.signers = signers
        self.releases: list[Release] = []
        self.skipped: list[UnverifiedRelease] = []

    def extend(self, candidates: Iterable[UnverifiedRelease]) -> bool:
        """Append each release that a current signer has signed, and return whether there was one.

        Any other release is skipped, and changes no signer.
        """
        length_before = len(self.releases)
        for candidate in candidates:
            if not candidate.is_signed_by(self.signers):
                self.skipped.append(candidate)
                continue
            release = deserialize_release(candidate.data, candidate.source)
            if release.generation == candidate.generation:
                self.releases.append(release)
                self.signers = release.allowed_signers
        return len(self.releases) > length_before

    def confirms_signer(self, latest: UnverifiedRelease) -> bool:
        """Return whether the chain allows a release's signer, and no skipped release omits it.

        A skipped release is never a reason to trust a key. It may be genuine though, with a signer
        that was added before the chain begins, and then shows that a key has been removed.
        """
        signer_lists = {self.signers}
        for skipped in self.skipped:
            with suppress(CommandError):
                signer_lists.add(deserialize_release(skipped.data, skipped.source).allowed_signers)
        return all(map(latest.is_signed_by, signer_lists))
