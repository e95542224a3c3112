"""A cluster's folder on the operator's computer: its key, its nodes, where it answers."""

import os
import re
import secrets
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from deploy import PROJECT_NAME, CommandError
from deploy.cluster.nodes_info import NodesInfo
from deploy.cluster.settings import Settings
from deploy.release.publish import CACHED_RELEASE_FILE, PENDING_PUBLICATION_FILE, SITE_DIR_NAME
from deploy.release.signing import format_allowed_signers
from deploy.util.files import (
    create_atomically,
    ensure_directory,
    expand_user_path,
    hold_file_lock,
    read_json_object,
    read_text_file,
    write_atomically,
    write_json,
)

LOCK_FILE_NAME = ".lock"


class StateDir:
    """All that is kept of a cluster."""

    def __init__(self, folder: Path) -> None:
        self.path = folder
        self.site_dir = folder / SITE_DIR_NAME  # where the operator's own web server is to serve it
        self.nodes_file = folder / "nodes_info.json"  # in order of preference
        self.endpoints_file = folder / "endpoints.json"  # where the cluster answers
        self.region_file = folder / "region"  # for commands that name none; older than the key
        self.key_file = folder / "cluster.key"  # 32 random bytes as hex, for markers; in no log
        # Who may sign the first release, where a template was printed before there is one.
        self.signers_file = folder / "allowed_signers"
        own = (
            self.region_file,
            self.key_file,
            self.signers_file,
            folder / CACHED_RELEASE_FILE,
            folder / PENDING_PUBLICATION_FILE,
        )
        self.files = (self.nodes_file, self.endpoints_file, *own)

    def ensure_initial_signers(self, public_key: str = "") -> str:
        """The text of that file, with the cluster's identity; made if there is none, for a key."""
        if public_key:
            text = format_allowed_signers([public_key], secrets.token_hex(8))
            create_atomically(self.signers_file, text.encode(), directory_mode=0o700)
        return read_text_file(self.signers_file) if self.signers_file.exists() else ""

    def read_key(self) -> str | None:
        """The cluster's key, or None before it was made."""
        try:
            key = self.key_file.read_text(encoding="ascii").strip()
        except FileNotFoundError:
            return None
        except (OSError, UnicodeDecodeError) as error:
            raise CommandError(f"{self.key_file}: cannot be read: {error}.") from error
        if not re.fullmatch(r"[0-9a-f]{64}", key):
            raise CommandError(
                f"{self.key_file}: holds no key; it should be 64 hexadecimal digits."
            )
        return key

    def ensure_key(self, region: str = Settings.region) -> str:
        """The cluster's key, made if there is none. `region`: of a new cluster."""
        key = self.read_key()
        if key is not None:
            return key
        self.write_region(region)
        text = f"{secrets.token_hex(32)}\n".encode()
        create_atomically(
            self.key_file, text, mode=0o600, directory_mode=0o700
        )  # the first one counts
        return self.read_key() or self.ensure_key()

    def read_region(self) -> str:
        """The cluster's region as this folder knows it, or "" before there is a key."""
        if not self.key_file.exists():
            return ""
        # Folders from before there was this file have the default of that time.
        return (
            read_text_file(self.region_file).strip() if self.region_file.exists() else "westeurope"
        )

    def write_region(self, region: str) -> None:
        """Remember where the cluster is."""
        write_atomically(self.region_file, region.encode(), directory_mode=0o700)

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Let one command at a time work on the cluster. The others get `Refusal`."""
        ensure_directory(self.path, mode=0o700)
        busy = "another `azure up` or `down` is at work on this cluster: wait until it ends."
        try:
            with hold_file_lock(self.path / LOCK_FILE_NAME, f"{self.path}: {busy}"):
                self.remove_partial_files()
                try:
                    yield
                finally:
                    self.remove_if_empty()  # while it is locked: nobody waits for a lost file
        finally:
            if sys.platform == "win32":  # which removes no file that is open
                self.remove_if_empty()

    def remove_partial_files(self) -> None:
        """Remove what a killed process left half-written: whoever holds the lock is alone."""
        for file in self.files:
            for part in self.path.glob(f".{file.name}.*"):
                part.unlink(missing_ok=True)

    @property
    def is_on_azure(self) -> bool:
        """Whether it is a cluster of `azure up`, not a lab's."""
        return "resource_group" in read_json_object(self.endpoints_file)

    def read_azure_endpoints(self) -> dict[str, str]:
        """What `up` wrote of where the cluster answers. Raises `Refusal` if it is not on Azure."""
        try:
            found = read_json_object(self.endpoints_file)
        except CommandError as error:
            raise CommandError(
                f"{self.endpoints_file}: can't be read: run `azure up`, or name a cluster's state"
                " folder with --cluster, or a web server's folder with --to."
            ) from error
        wanted = {"storage", "storage_account", "resource_group", "subscription", "arm_endpoint"}
        if missing := sorted(wanted - found.keys()):
            raise CommandError(
                f"{self.endpoints_file}: {missing[0]!r} is not in it: it takes an `azure up` to"
                " write it."
            )
        return {"authority": "", "web_site": "", **found}

    def read_endpoints_or_empty(self) -> dict[str, str]:
        """What is still to be read of that; nothing of a new cluster."""
        with suppress(CommandError):
            return read_json_object(self.endpoints_file)
        return {}

    def write_cluster_files(self, nodes: NodesInfo, endpoints: Mapping[str, str]) -> None:
        """What `status`, `watch` and `publish` read."""
        write_json(self.nodes_file, nodes, directory_mode=0o700)
        write_json(self.endpoints_file, endpoints, directory_mode=0o700)

    def remove(self) -> None:
        """Forget the cluster; the folder goes with the lock, if nothing else is in it."""
        for file in self.files:
            file.unlink(missing_ok=True)
        if self.site_dir.is_symlink():  # to a folder of the operator's
            self.site_dir.unlink()
        elif self.site_dir.is_dir():
            shutil.rmtree(self.site_dir)

    def remove_if_empty(self) -> None:
        """Remove a folder that holds nothing but the lock."""
        with suppress(OSError):
            if [*self.path.iterdir()] == [self.path / LOCK_FILE_NAME]:
                (self.path / LOCK_FILE_NAME).unlink()
                self.path.rmdir()


def get_state_dir(name: str) -> StateDir:
    """The folder of a cluster, where this computer keeps the state of programs.

    On Linux https://specifications.freedesktop.org/basedir-spec says where that is.
    """
    home = os.environ.get("XDG_STATE_HOME")
    if sys.platform == "win32":
        home = home or os.environ.get("LOCALAPPDATA")
    return StateDir(
        (Path(home) if home else expand_user_path("~/.local/state")) / PROJECT_NAME / name
    )


def apply_saved_region(settings: Settings) -> Settings:
    """Settings whose region is the one that the state folder knows, if nobody names another."""
    region = (
        "" if "region" in settings.explicit_names else get_state_dir(settings.name).read_region()
    )
    return replace(settings, region=region) if region else settings


def compute_key_fingerprint(key: str) -> str:
    """Tells two keys apart, and nothing about either."""
    return sha256(f"fingerprint of {key}".encode()).hexdigest()[:16]
