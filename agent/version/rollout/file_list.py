"""Decrypt and read a version's manifest, which lists its files in `sha256sum` format."""

import re
import time

from agent.config.cluster_keys import read_keys
from agent.config.release import PublishedVersion
from agent.update.release_client import decrypt_with_keys
from agent.util.background import BackgroundTasks, BackgroundWorker
from agent.util.bounded_commands import COMMAND_TIMEOUT_SECONDS
from agent.util.clocks import read_raw_clock
from agent.util.http_types import CommandTimeoutError
from agent.util.paths import Paths
from agent.util.state_file import StateFile

SETUP_MANIFEST_PATTERN = re.compile(r"# \S+(\n[0-9a-f]{64}  [\w.@+~-]+)+")
SETUP_FILE_NAME_COLUMN = 66  # `sha256sum` prints 64 digits and two spaces before the name.
MAX_DECRYPTION_SECONDS = 180  # This leaves a busy node several runs.


def list_version_files(checksums: str) -> list[str]:
    """Return the file names in a text that has the format of `sha256sum` output."""
    names = [line[SETUP_FILE_NAME_COLUMN:] for line in checksums.splitlines()]
    return [name for name in names if name]


class ManifestDecrypter:
    """Decrypts the file lists of versions in the background."""

    def __init__(self, paths: Paths, background: BackgroundTasks, run_deadline: float) -> None:
        self.paths = paths
        self.background = background
        self.run_deadline = run_deadline
        # Each encrypted file list has its own worker, so a late result can't pass for a newer list.
        self.workers: dict[str, BackgroundWorker[str]] = {}
        self.undecryptable_application: PublishedVersion | None = None
        # This maps the version that is not decrypted yet to the time of the first attempt.
        self.pending_since: StateFile[dict[str, float]] = StateFile(
            paths.runtime_dir / "decryption.json", {}, dict[str, float]
        )

    def is_overdue(self, application: PublishedVersion) -> bool:
        """Return whether the attempts to decrypt this version's file list keep timing out."""
        now = read_raw_clock()
        return now - self.pending_since.value.get(application.version, now) > MAX_DECRYPTION_SECONDS

    def has_failed(self, application: PublishedVersion) -> bool:
        """Return whether an attempt to decrypt this version's file list has failed."""
        return application == self.undecryptable_application

    def decrypt(self, application: PublishedVersion, timeout_seconds: float) -> str | None:
        """Return a version's file list, or None if decryption has failed or is unfinished.

        If the decryption takes longer than the timeout, a later call picks up its result.
        """
        if self.has_failed(application):
            return None
        worker = self.ensure_decryption_started(application.encrypted_checksums)
        plaintext = worker.result(timeout_seconds)
        if plaintext is None or isinstance(plaintext, CommandTimeoutError):
            # The worker is still running, or the node is busy and the next call tries again.
            if application.version not in self.pending_since.value:
                self.pending_since.save({application.version: read_raw_clock()})
            return None
        self.pending_since.save({})
        # The worker returns an exception if it failed, and "" if none of this node's keys fits.
        if not isinstance(plaintext, str) or not plaintext:
            self.undecryptable_application = application
            return None
        _comment_line, _, checksums = plaintext.partition("\n")
        return f"{checksums}\n"

    def ensure_decryption_started(self, ciphertext: str) -> BackgroundWorker[str]:
        """Start decrypting `ciphertext` in the background unless under way; return the worker."""
        if ciphertext not in self.workers:
            self.workers[ciphertext] = self.background.create_worker("application_decryption")
        worker = self.workers[ciphertext]
        if not worker.is_pending:
            keys = read_keys(self.paths)
            # A slow node may use the rest of the run. The next run would not see a later result.
            timeout_seconds = max(COMMAND_TIMEOUT_SECONDS, self.run_deadline - time.monotonic())
            worker.submit(
                lambda _: decrypt_with_keys(
                    ciphertext, keys, SETUP_MANIFEST_PATTERN, timeout_seconds
                )
            )
        return worker
