"""Takes releases from the web site: verifies, checks and keeps them."""

import contextlib
import hashlib
import json
import logging
import os
import re
import sys
import time
from collections.abc import Iterator
from enum import Enum
from typing import Any, NamedTuple

import requests

from agent import ConfigError
from agent.config.keys import HEX_KEY_PATTERN, read_keys, write_keys
from agent.config.nodes_info import read_nodes
from agent.config.release import (
    MAX_AGENT_BYTES,
    MAX_RELEASE_BYTES,
    MAX_SIGNATURE_BYTES,
    SIGNATURE_NAMESPACE,
    Release,
    load_current_release,
    parse_cluster_id,
    parse_release,
    parse_unverified_generation,
)
from agent.util.commands import COMMAND_TIMEOUT_SECONDS, run_command
from agent.util.files import (
    hash_file,
    read_optional_text,
    read_required_text,
    sync_directory,
    write_atomic,
)
from agent.util.http_client import http_request, request_with_proxy_fallback
from agent.util.http_types import HttpResponse, RequestError
from agent.util.json_codec import read_json
from agent.util.log import log_to_journal
from agent.util.paths import Paths
from agent.util.reason import Reason, collect_reason_fields, format_reason

SELF_CHECK_PASSED_MESSAGE = "self-check passed"
RELEASE_REFETCH_SECONDS = 600.0  # whatever the answer was: it may not be the web site's
UNSIGNED_AGENT_WARNING = (
    "loader.py on the web site is not the one of the release, and has no effect: only a signed"
    " release counts, and `active-passive publish` makes one"
)
MAX_CATCH_UP_RELEASES = 100  # releases that one run follows after the node was away


class ReleaseSyncResult(Enum):
    """The result of asking the web site for a newer release."""

    NOT_MODIFIED = "not modified"  # The web site answered 304.
    RESENT = "resent"  # It sent the known release again, so frequent polling would be costly.
    DECIDED = "decided"  # The release was accepted, or refused for good.
    FAILED = "failed"  # The next run tries again.


class ReleaseRefusal(NamedTuple):
    """Why this node has not accepted a release."""

    reason: Reason
    is_final: bool  # False if a request failed, so that the next run tries again.


class VerifiedRelease(NamedTuple):
    """A release whose signature is right."""

    release: Release
    data: bytes
    signer: str


def validate_same_nodes(release: Release, held: Release | None, paths: Paths) -> None:
    """Refuse other nodes: no cluster can change them while it runs. Raises `BadInput`."""
    nodes = held.nodes if held else read_nodes(paths)
    if set(nodes) != set(release.nodes):
        raise ConfigError(
            f"it has the nodes {', '.join(release.nodes)}, not {', '.join(nodes)}: majorities of"
            " other nodes need not overlap, so a new machine gets the old one's name."
        )


def decrypt_with_keys(data: str, keys: list[bytes], expected: re.Pattern[str]) -> str:
    """The text that was encrypted with one of these keys, or "". Raises `Unanswered`."""
    openssl = ["openssl", "enc", "-d", "-a", "-A", "-aes-256-cbc", "-pbkdf2", "-iter", "100000"]
    for key in reversed(keys):
        code, text = run_command([*openssl, "-pass", "env:KEY"], data.encode(), KEY=key.hex())
        texts = text, text.rpartition("\n")[2]  # openssl may have warned before
        if not code and (right := next(filter(expected.fullmatch, texts), "")):
            return right
    return ""


def store_rotated_keys(releases: list[Release], paths: Paths) -> None:
    """Keep the new keys of the cluster. Raises `BadInput`, `Unanswered`, `OSError`."""
    keys = read_keys(paths)
    for release in releases:
        data = release.cluster_key or ""
        if new_key := data and decrypt_with_keys(data, keys, HEX_KEY_PATTERN):
            keys.append(bytes.fromhex(new_key))
            write_keys(keys, paths)
        # Only the newest key must fit: a new machine has the cluster's latest key already.
        elif data and release is releases[-1] and load_current_release(paths):
            raise ConfigError("its new key of the cluster is not for the one that this node has.")


def describe_release_changes(release: Release, held: Release | None, now: float) -> str:
    """The operator's commands that changed roles between these releases, as far as it shows."""
    if held is None:
        return ""
    drained, were_drained = {*release.drained}, {*held.drained}
    prefer = held.preferred and held.preferred.until > now and held.preferred
    new = release.application.version if release.application else ""
    verbs = {
        "drain": " ".join(sorted(drained - were_drained)),
        "undrain": " ".join(sorted(were_drained - drained)),
        "order": " ".join(release.nodes) if [*release.nodes] != [*held.nodes] else "",
        "switchover": "off" if prefer and not release.preferred else "",
        "publish": new if new != (held.application and held.application.version) else "",
    }
    if release.preferred and release.preferred != prefer:
        verbs["switchover"] = f"to {release.preferred.node}"
    return ", ".join(f"{verb} {words}" for verb, words in verbs.items() if words)


class ReleaseClient(NamedTuple):
    """The releases on the web site. Methods raise `BadInput` and `Unanswered`."""

    session: requests.Session
    url: str
    paths: Paths
    run_deadline: float  # the end of this run, of `time.monotonic()`

    def download(self, name: str, limit_bytes: int) -> bytes:
        """A whole file."""
        answer = http_request(self.session, f"{self.url}/{name}", max_body_bytes=limit_bytes)
        if answer.status >= 500:
            raise RequestError(f"status {answer.status}")
        if answer.status != 200 or not answer.is_complete:
            why = (
                f"status {answer.status}"
                if answer.is_complete
                else f"more than {limit_bytes} bytes"
            )
            raise ConfigError(f"{name.rpartition('/')[2]}: {why}.")
        return answer.body

    def verify(self, data: bytes, signers: str) -> VerifiedRelease:
        """The release in a text that one of `signers` has signed."""
        paths, name = self.paths, f"releases/{parse_unverified_generation(data)}/release.json.sig"
        signature, allowed = (
            paths.runtime_dir / "release.json.sig",
            paths.runtime_dir / "allowed_signers",
        )
        write_atomic(signature, self.download(name, MAX_SIGNATURE_BYTES))
        words = ["ssh-keygen", "-Y", "verify", "-f", str(allowed), "-I", "operator"]
        for line in signers.splitlines():  # one by one, to know who it was
            write_atomic(allowed, f"{line}\n")
            code, output = run_command(
                [*words, "-n", SIGNATURE_NAMESPACE, "-s", str(signature)], data
            )
            if code == 0:
                break
        else:
            raise ConfigError("its signature is no operator's.")
        release, cluster = (
            parse_release(data),
            (read_optional_text(paths.cluster_name) or "").strip(),
        )
        if cluster and release.cluster != cluster:  # an operator may have several
            raise ConfigError(f"it is of the cluster {release.cluster}, and this node's {cluster}.")
        identity = parse_cluster_id(signers)
        if identity and parse_cluster_id(release.allowed_signers) != identity:
            raise ConfigError(f"it is of another cluster that was named {release.cluster}, too.")
        comment = re.search(r" AAAA\S+ (.*?)( ?cluster=[0-9a-f]{16})?$", line)
        return VerifiedRelease(release, data, (comment and comment[1]) or output.rpartition(" ")[2])

    def read_trusted_signers(self, newest: bytes, held: Release | None) -> str:
        """Who may sign the release after the held one."""
        signers = ""
        if os.path.lexists(self.paths.allowed_signers):
            signers = read_required_text(
                self.paths.allowed_signers, "put a line for each operator there, as UTF-8"
            )
        elif not held:  # a node that is older than releases believes its first one
            return parse_release(newest).allowed_signers
        if not held:
            return signers
        # If the node died before it had the release, its file of signers is newer. But one of first
        # boot, which cloud-init has restored, does not count.
        first_boot = read_optional_text(self.paths.user_data) or ""
        is_first = all(key in first_boot for key in re.findall("AAAA[A-Za-z0-9+/]+", signers))
        return held.allowed_signers + ("" if is_first else f"\n{signers}")

    def fetch_release_chain(self, newest: bytes, held: Release | None) -> list[VerifiedRelease]:
        """The releases after the held one, up to `newest` if one run gets that far."""
        generation, signers = (
            parse_unverified_generation(newest),
            self.read_trusted_signers(newest, held),
        )
        first = held.generation + 1 if held else generation
        chain: list[VerifiedRelease] = []
        # Each names the signers of the next. A missing one was never published.
        for number in range(first, min(generation, first + MAX_CATCH_UP_RELEASES)):
            with contextlib.suppress(ConfigError, RequestError):
                data = self.download(f"releases/{number}/release.json", MAX_RELEASE_BYTES)
                if parse_unverified_generation(data) == number:
                    chain.append(self.verify(data, signers))
                    signers = chain[-1].release.allowed_signers
        if not chain or generation < first + MAX_CATCH_UP_RELEASES:
            chain.append(self.verify(newest, signers))
        return chain

    def fetch_checked_agent(self, release: Release) -> bytes:
        """The release's loader.py, which has passed its self-check on this node."""
        file, paths = release.agent_file, self.paths
        for path in (paths.agent_file, *paths.releases_dir.glob("*/loader.py")):
            if hash_file(path) == file.sha256:
                return path.read_bytes()
        code = self.download(f"releases/{file.sha256}/loader.py", file.size)
        if len(code) != file.size or hashlib.sha256(code).hexdigest() != file.sha256:
            raise ConfigError("its loader.py is another one than it names, by size or SHA-256.")
        left_seconds = min(
            COMMAND_TIMEOUT_SECONDS, max(0.0, self.run_deadline - 0.1 - time.monotonic())
        )
        check = [sys.executable, "-B", str(paths.staged_agent), "--self-check"]
        try:
            write_atomic(paths.staged_agent, code, sync=True)
            exit_code, output = run_command(check, timeout_seconds=left_seconds)
        except RequestError as silence:
            if left_seconds < COMMAND_TIMEOUT_SECONDS:
                raise
            raise ConfigError(f"its loader.py fails its self-check: {silence}.") from silence
        finally:
            paths.staged_agent.unlink(missing_ok=True)
        said = output.rpartition("\n")[2]
        if (exit_code, said) != (
            0,
            SELF_CHECK_PASSED_MESSAGE,
        ):  # it may end with 0 before any check
            # The output may quote this node's files.
            write_atomic(paths.self_check_output, f"{said}\n", mode=0o600)
            why = f"its loader.py fails its self-check (exit code {exit_code})."
            raise ConfigError(Reason("self_check_failed", why))
        return code

    def accept(self, newest: bytes) -> None:
        """Keep a release on the disk, whole or not at all. Raises `OSError`, too."""
        held, generation, paths = (
            load_current_release(self.paths),
            parse_unverified_generation(newest),
            self.paths,
        )
        if (
            held
            and newest == (paths.releases_dir / str(held.generation) / "release.json").read_bytes()
        ):
            return
        if held and generation == held.generation:
            raise ConfigError("this node holds another one of that number.")
        if held and generation < held.generation:
            raise ConfigError(f"older than {held.generation}, which this node holds.")
        chain = self.fetch_release_chain(newest, held)
        release, data, signer = chain[-1]
        validate_same_nodes(release, held, paths)
        code = self.fetch_checked_agent(release)
        store_rotated_keys([signed.release for signed in chain], paths)
        folder = paths.releases_dir / str(release.generation)
        folder.mkdir(parents=True, exist_ok=True)
        write_atomic(folder / "loader.py", code, sync=True)
        request = {
            "asked": describe_release_changes(release, held, time.time()),
            "signed_by": signer,
        }
        write_atomic(folder / "request.json", json.dumps(request))
        write_atomic(paths.cluster_name, f"{release.cluster}\n", sync=True)
        write_atomic(paths.allowed_signers, release.allowed_signers, sync=True)
        sync_directory(paths.releases_dir)
        write_atomic(folder / "release.json", data, sync=True)
        logging.warning("Release %d is held.", release.generation)
        if release.generation < generation:
            raise RequestError(f"{release.generation} is held by now, of many that were missed")

    def try_accept(self, newest: bytes) -> ReleaseRefusal | None:
        """Store a release and return None, or return why it was refused. Raises `OSError`."""
        number = "?"
        try:
            number = str(parse_unverified_generation(newest))
            self.accept(newest)
        except (
            ConfigError,
            RequestError,
        ) as error:  # the next run asks again after an `Unanswered`
            why = str(error).rstrip(".")[:300]  # it may quote a stranger
            refused = Reason(
                "release_refused",
                f"generation {number}: {why}",
                cause=error.args[0] if isinstance(error.args[0], Reason) else None,
                generation=number,
            )
            return ReleaseRefusal(refused, is_final=isinstance(error, ConfigError))
        return None


def fetch_latest_release(session: requests.Session, url: str, etag: str) -> HttpResponse:
    """The newest `release.json`, or that it is the one from before. Raises `Unanswered`."""
    headers = {"Cache-Control": "no-cache"}  # or a cache answers with an old one
    headers |= {"If-None-Match": etag} if etag else {}
    answer = http_request(
        session, f"{url}/release.json", max_body_bytes=MAX_RELEASE_BYTES, headers=headers
    )
    if answer.status not in (200, 304):
        raise RequestError(f"status {answer.status}")
    return answer


def read_last_release_check(paths: Paths) -> dict[str, Any]:
    """Return the saved result of the last request for a release."""
    # The file of an agent that knew no releases has less in it.
    return {"refused": "", "at": 0} | (read_json(paths.last_release_check) or {})


def warn_about_unsigned_agent(session: requests.Session, url: str, paths: Paths) -> None:
    """Say so if the web site's loader.py is not the release's: somebody has put it there by hand.

    Raises `Unanswered`, `OSError`.
    """
    last = read_last_release_check(paths)
    etag, digest = last.get("agent") or ("", "")
    if digest and not etag:  # a web server without them would send the whole file in each run
        return
    headers = {"If-None-Match": etag} if etag else {}
    answer = http_request(
        session, f"{url}/loader.py", max_body_bytes=MAX_AGENT_BYTES, headers=headers
    )
    if answer.status == 200:
        etag, digest = answer.headers.get("ETag", ""), hashlib.sha256(answer.body).hexdigest()
    elif answer.status != 304:
        etag = digest = ""
    held = load_current_release(paths)
    is_other = held and etag and digest != held.agent_file.sha256
    result = last | {"agent": [etag, digest], "ignored": UNSIGNED_AGENT_WARNING if is_other else ""}
    if result != last:
        write_atomic(paths.last_release_check, json.dumps(result))
    if is_other:
        logging.warning("%s", UNSIGNED_AGENT_WARNING)
        if not last.get("ignored"):
            log_to_journal(UNSIGNED_AGENT_WARNING, warning=True)


@contextlib.contextmanager
def log_release_errors() -> Iterator[None]:
    """Log and suppress a failed request or write, so that the run goes on."""
    try:
        yield
    except RequestError as error:
        logging.warning("Releases: asking the web site failed (%s), the run goes on.", error)
    except OSError as error:
        logging.error("The release is not kept: %s", error)


def fetch_new_release(
    session: requests.Session, url: str, paths: Paths, run_deadline: float
) -> ReleaseSyncResult:
    """Ask the web site for a newer release, and store it if it passes all checks."""
    last = read_last_release_check(paths)
    now = time.time()
    known = last.get("etag", "") if 0 <= now - last["at"] < RELEASE_REFETCH_SECONDS else ""
    with log_release_errors():
        answer = request_with_proxy_fallback(
            session, url, lambda: fetch_latest_release(session, url, known)
        )
        if answer.status == 304:
            return ReleaseSyncResult.NOT_MODIFIED
        digest = hashlib.sha256(answer.body).hexdigest()
        etag = answer.headers.get("ETag", f'"{digest}"')  # not every web server has them
        if etag == known:
            return ReleaseSyncResult.RESENT
        refusal = ReleaseClient(session, url, paths, run_deadline).try_accept(answer.body)
        refused = refusal.reason if refusal else None
        is_final = refusal is None or refusal.is_final
        result = last | {
            "etag": etag if is_final else "",
            "refused": format_reason(refused),
            "at": now,
        }
        result["codes"] = collect_reason_fields({"refused": refused})
        write_atomic(paths.last_release_check, json.dumps(result))
        if refused and refused.message != last["refused"]:
            logging.error("Release not taken: %s", refused)
            log_to_journal(f"release not taken: {refused}", warning=True)
        if is_final:
            return ReleaseSyncResult.DECIDED
    return ReleaseSyncResult.FAILED


def sync_release(
    session: requests.Session, url: str, paths: Paths, run_deadline: float
) -> ReleaseSyncResult:
    """Make a run's first request for a release. If there is no new one, check `loader.py` too."""
    result = fetch_new_release(session, url, paths, run_deadline)
    if result not in (ReleaseSyncResult.NOT_MODIFIED, ReleaseSyncResult.RESENT):
        return result
    logging.info("File release.json on the web site is unchanged, no need to take it.")
    with log_release_errors():
        warn_about_unsigned_agent(session, url, paths)
        return result
    return ReleaseSyncResult.FAILED
