"""Takes releases from the web site: verifies, checks and keeps them."""

import contextlib
import hashlib
import json
import logging
import os
import re
import sys
import time
from typing import Any, NamedTuple

import requests

from agent import BadInput
from agent.facts.keys import HEX_KEY, read_keys, write_keys
from agent.facts.nodes_info import read_nodes
from agent.facts.release import (
    AGENT_BYTES,
    NAMESPACE,
    RELEASE_BYTES,
    SIGNATURE_BYTES,
    Release,
    generation_of,
    held_release,
    identity_of,
    parse_release,
)
from agent.tools.answer import Answer, Unanswered
from agent.tools.files import Paths, file_sha256, read_mark, read_text, sync_folder, write_atomic
from agent.tools.json_codec import read_json
from agent.tools.log import tell_journal
from agent.tools.programs import CHECK_SECONDS, run_program
from agent.tools.reason import Reason, codes_in
from agent.tools.web import by_proxy, fetch

CHECK_PASSED = "self-check passed"
ASKED_AGAIN_SECONDS = 600.0  # whatever the answer was: it may not be the web site's
OTHER_AGENT = (
    "loader.py on the web site is not the one of the release, and has no effect: only a signed"
    " release counts, and `active-passive publish` makes one"
)
UNCHANGED, JUDGED = "unchanged", "judged"
"""What came of a request for a release: it is known, or was taken or refused for good. Else ""."""

MOST_MISSED = 100  # releases that one run follows after the node was away


class Signed(NamedTuple):
    """A release whose signature is right."""

    release: Release
    data: bytes
    signer: str


def check_change(release: Release, held: Release | None, paths: Paths) -> None:
    """Refuse other nodes: no cluster can change them while it runs. Raises `BadInput`."""
    nodes = held.nodes if held else read_nodes(paths)
    if set(nodes) != set(release.nodes):
        raise BadInput(
            f"it has the nodes {', '.join(release.nodes)}, not {', '.join(nodes)}: majorities of"
            " other nodes need not overlap, so a new machine gets the old one's name."
        )


def decrypted(data: str, keys: list[bytes], expected: re.Pattern[str]) -> str:
    """The text that was encrypted with one of these keys, or "". Raises `Unanswered`."""
    openssl = ["openssl", "enc", "-d", "-a", "-A", "-aes-256-cbc", "-pbkdf2", "-iter", "100000"]
    for key in reversed(keys):
        code, text = run_program([*openssl, "-pass", "env:KEY"], data.encode(), KEY=key.hex())
        texts = text, text.rpartition("\n")[2]  # openssl may have warned before
        if not code and (right := next(filter(expected.fullmatch, texts), "")):
            return right
    return ""


def keep_new_keys(releases: list[Release], paths: Paths) -> None:
    """Keep the new keys of the cluster. Raises `BadInput`, `Unanswered`, `OSError`."""
    keys = read_keys(paths)
    for release in releases:
        data = release.cluster_key or ""
        if new_key := data and decrypted(data, keys, HEX_KEY):
            keys.append(bytes.fromhex(new_key))
            write_keys(keys, paths)
        # Only the newest key must fit: a new machine has the cluster's latest key already.
        elif data and release is releases[-1] and held_release(paths):
            raise BadInput("its new key of the cluster is not for the one that this node has.")


def change_of(release: Release, held: Release | None, now: float) -> str:
    """The operator's commands that changed roles between these releases, as far as it shows."""
    if held is None:
        return ""
    drained, were_drained = {*release.drained}, {*held.drained}
    prefer = held.prefer and held.prefer.until > now and held.prefer
    new = release.application.version if release.application else ""
    verbs = {
        "drain": " ".join(sorted(drained - were_drained)),
        "undrain": " ".join(sorted(were_drained - drained)),
        "order": " ".join(release.nodes) if [*release.nodes] != [*held.nodes] else "",
        "switchover": "off" if prefer and not release.prefer else "",
        "publish": new if new != (held.application and held.application.version) else "",
    }
    if release.prefer and release.prefer != prefer:
        verbs["switchover"] = f"to {release.prefer.node}"
    return ", ".join(f"{verb} {words}" for verb, words in verbs.items() if words)


class ReleaseSite(NamedTuple):
    """The releases on the web site. Methods raise `BadInput` and `Unanswered`."""

    session: requests.Session
    url: str
    paths: Paths
    until_seconds: float  # the end of this run, of `time.monotonic()`

    def download(self, name: str, limit_bytes: int) -> bytes:
        """A whole file."""
        answer = fetch(self.session, f"{self.url}/{name}", limit_bytes=limit_bytes)
        if answer.status >= 500:
            raise Unanswered(f"status {answer.status}")
        if answer.status != 200 or not answer.whole:
            why = f"status {answer.status}" if answer.whole else f"more than {limit_bytes} bytes"
            raise BadInput(f"{name.rpartition('/')[2]}: {why}.")
        return answer.body

    def verified(self, data: bytes, signers: str) -> Signed:
        """The release in a text that one of `signers` has signed."""
        paths, name = self.paths, f"releases/{generation_of(data)}/release.json.sig"
        signature, allowed = paths.run / "release.json.sig", paths.run / "allowed_signers"
        write_atomic(signature, self.download(name, SIGNATURE_BYTES))
        words = ["ssh-keygen", "-Y", "verify", "-f", str(allowed), "-I", "operator"]
        for line in signers.splitlines():  # one by one, to know who it was
            write_atomic(allowed, f"{line}\n")
            code, output = run_program([*words, "-n", NAMESPACE, "-s", str(signature)], data)
            if code == 0:
                break
        else:
            raise BadInput("its signature is no operator's.")
        release, cluster = parse_release(data), (read_mark(paths.cluster) or "").strip()
        if cluster and release.cluster != cluster:  # an operator may have several
            raise BadInput(f"it is of the cluster {release.cluster}, and this node's {cluster}.")
        identity = identity_of(signers)
        if identity and identity_of(release.allowed_signers) != identity:
            raise BadInput(f"it is of another cluster that was named {release.cluster}, too.")
        comment = re.search(r" AAAA\S+ (.*?)( ?cluster=[0-9a-f]{16})?$", line)
        return Signed(release, data, (comment and comment[1]) or output.rpartition(" ")[2])

    def next_signers(self, newest: bytes, held: Release | None) -> str:
        """Who may sign the release after the held one."""
        signers = ""
        if os.path.lexists(self.paths.signers):
            signers = read_text(self.paths.signers, "put a line for each operator there, as UTF-8")
        elif not held:  # a node that is older than releases believes its first one
            return parse_release(newest).allowed_signers
        if not held:
            return signers
        # If the node died before it had the release, its file of signers is newer. But one of first
        # boot, which cloud-init has restored, does not count.
        first_boot = read_mark(self.paths.user_data) or ""
        is_first = all(key in first_boot for key in re.findall("AAAA[A-Za-z0-9+/]+", signers))
        return held.allowed_signers + ("" if is_first else f"\n{signers}")

    def successors(self, newest: bytes, held: Release | None) -> list[Signed]:
        """The releases after the held one, up to `newest` if one run gets that far."""
        generation, signers = generation_of(newest), self.next_signers(newest, held)
        first = held.generation + 1 if held else generation
        chain: list[Signed] = []
        # Each names the signers of the next. A missing one was never published.
        for number in range(first, min(generation, first + MOST_MISSED)):
            with contextlib.suppress(BadInput, Unanswered):
                data = self.download(f"releases/{number}/release.json", RELEASE_BYTES)
                if generation_of(data) == number:
                    chain.append(self.verified(data, signers))
                    signers = chain[-1].release.allowed_signers
        if not chain or generation < first + MOST_MISSED:
            chain.append(self.verified(newest, signers))
        return chain

    def agent_of(self, release: Release) -> bytes:
        """The release's loader.py, which has passed its self-check on this node."""
        file, paths = release.loader, self.paths
        for path in (paths.loader, *paths.releases.glob("*/loader.py")):
            if file_sha256(path) == file.sha256:
                return path.read_bytes()
        code = self.download(f"releases/{file.sha256}/loader.py", file.size)
        if len(code) != file.size or hashlib.sha256(code).hexdigest() != file.sha256:
            raise BadInput("its loader.py is another one than it names, by size or SHA-256.")
        left_seconds = min(CHECK_SECONDS, max(0.0, self.until_seconds - 0.1 - time.monotonic()))
        check = [sys.executable, "-B", str(paths.newer), "--self-check"]
        try:
            write_atomic(paths.newer, code, sync=True)
            exit_code, output = run_program(check, seconds=left_seconds)
        except Unanswered as silence:
            if left_seconds < CHECK_SECONDS:
                raise
            raise BadInput(f"its loader.py fails its self-check: {silence}.") from silence
        finally:
            paths.newer.unlink(missing_ok=True)
        said = output.rpartition("\n")[2]
        if (exit_code, said) != (0, CHECK_PASSED):  # it may end with 0 before any check
            # The output may quote this node's files.
            write_atomic(paths.check_output, f"{said}\n", mode=0o600)
            why = f"its loader.py fails its self-check (exit code {exit_code})."
            raise BadInput(Reason("self_check_failed", why))
        return code

    def keep(self, newest: bytes) -> None:
        """Keep a release on the disk, whole or not at all. Raises `OSError`, too."""
        held, generation, paths = held_release(self.paths), generation_of(newest), self.paths
        if held and newest == (paths.releases / str(held.generation) / "release.json").read_bytes():
            return
        if held and generation == held.generation:
            raise BadInput("this node holds another one of that number.")
        if held and generation < held.generation:
            raise BadInput(f"older than {held.generation}, which this node holds.")
        chain = self.successors(newest, held)
        release, data, signer = chain[-1]
        check_change(release, held, paths)
        code = self.agent_of(release)
        keep_new_keys([signed.release for signed in chain], paths)
        folder = paths.releases / str(release.generation)
        folder.mkdir(parents=True, exist_ok=True)
        write_atomic(folder / "loader.py", code, sync=True)
        request = {"asked": change_of(release, held, time.time()), "signed_by": signer}
        write_atomic(folder / "request.json", json.dumps(request))
        write_atomic(paths.cluster, f"{release.cluster}\n", sync=True)
        write_atomic(paths.signers, release.allowed_signers, sync=True)
        sync_folder(paths.releases)
        write_atomic(folder / "release.json", data, sync=True)
        logging.warning("Release %d is held.", release.generation)
        if release.generation < generation:
            raise Unanswered(f"{release.generation} is held by now, of many that were missed")

    def why_refused(self, newest: bytes) -> tuple[str, bool]:
        """Keep a release, or say why not, and whether that is final. Raises `OSError`."""
        number = "?"
        try:
            number = str(generation_of(newest))
            self.keep(newest)
        except (BadInput, Unanswered) as error:  # the next run asks again after an `Unanswered`
            why = str(error).rstrip(".")[:300]  # it may quote a stranger
            refused = Reason(
                "release_refused",
                f"generation {number}: {why}",
                cause=error.args[0],
                generation=number,
            )
            return refused, isinstance(error, BadInput)
        return "", True


def ask_newest(session: requests.Session, url: str, etag: str) -> Answer:
    """The newest `release.json`, or that it is the one from before. Raises `Unanswered`."""
    headers = {"Cache-Control": "no-cache"}  # or a cache answers with an old one
    headers |= {"If-None-Match": etag} if etag else {}
    answer = fetch(session, f"{url}/release.json", limit_bytes=RELEASE_BYTES, headers=headers)
    if answer.status not in (200, 304):
        raise Unanswered(f"status {answer.status}")
    return answer


def look_at_agent(session: requests.Session, url: str, paths: Paths, last: dict[str, Any]) -> None:
    """Say so if the web site's loader.py is not the release's: somebody has put it there by hand.

    Raises `Unanswered`, `OSError`.
    """
    etag, digest = last.get("agent") or ("", "")
    if digest and not etag:  # a web server without them would send the whole file in each run
        return
    headers = {"If-None-Match": etag} if etag else {}
    answer = fetch(session, f"{url}/loader.py", limit_bytes=AGENT_BYTES, headers=headers)
    if answer.status == 200:
        etag, digest = answer.headers.get("ETag", ""), hashlib.sha256(answer.body).hexdigest()
    elif answer.status != 304:
        etag = digest = ""
    held = held_release(paths)
    is_other = held and etag and digest != held.loader.sha256
    result = last | {"agent": [etag, digest], "ignored": OTHER_AGENT if is_other else ""}
    if result != last:
        write_atomic(paths.last_answer, json.dumps(result))
    if is_other:
        logging.warning("%s", OTHER_AGENT)
        if not last.get("ignored"):
            tell_journal(OTHER_AGENT, warning=True)


def take_release(
    session: requests.Session, url: str, paths: Paths, until_seconds: float, is_first: bool = True
) -> str:
    """Keep a newer release if there is one. It runs in a thread: no decision waits for it.

    `is_first`: of a run. Returns `UNCHANGED`, `JUDGED` or "".
    """
    # The file of an agent that knew no releases has less in it.
    last, now = {"refused": "", "at": 0} | (read_json(paths.last_answer) or {}), time.time()
    known = last.get("etag", "") if 0 <= now - last["at"] < ASKED_AGAIN_SECONDS else ""
    try:
        answer = by_proxy(session, url, lambda: ask_newest(session, url, known))
        digest = hashlib.sha256(answer.body).hexdigest()
        etag = answer.headers.get("ETag", f'"{digest}"')  # not every web server has them
        if answer.status == 304 or etag == known:
            if is_first:
                logging.info("File release.json on the web site is unchanged, no need to take it.")
                look_at_agent(session, url, paths, last)
            return UNCHANGED if answer.status == 304 else ""  # it has sent all of it again
        refused, is_final = ReleaseSite(session, url, paths, until_seconds).why_refused(answer.body)
        result = last | {"etag": etag if is_final else "", "refused": refused, "at": now}
        result["codes"] = codes_in({"refused": refused})
        write_atomic(paths.last_answer, json.dumps(result))
        if refused and refused != last["refused"]:
            logging.error("Release not taken: %s", refused)
            tell_journal(f"release not taken: {refused}", warning=True)
        return JUDGED if is_final else ""
    except Unanswered as silence:
        logging.warning("Releases: asking the web site failed (%s), the run goes on.", silence)
    except OSError as error:
        logging.error("The release is not kept: %s", error)
    return ""
