"""Show what `publish` would change, and change nothing."""

import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from deploy import LAB_STATE_DIR, PROJECT_NAME, CommandError
from deploy.operations.change.apply_release import OperatorSession, print_review
from deploy.publishing import ReleaseChange, review_change
from deploy.state_dir import STATE_HOME_VARIABLE, StateDir, get_state_dir


@contextmanager
def use_copy_of_state(state_dir: Path | None, name: str) -> Iterator[Path | None]:
    """Yield a temporary copy of a state directory, and let the cluster `name` lead to a copy too.

    Even reading the latest release saves that release, and any new cluster key that it brings.
    """
    named = get_state_dir(name)
    is_named_after_cluster = state_dir and state_dir == get_state_dir(state_dir.name).path
    environment = os.environ.copy()
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as directory:
        os.environ[STATE_HOME_VARIABLE] = directory
        copies = {named.path: get_state_dir(name).path}
        # Nobody else publishes to the lab, so its state has nothing to catch up on.
        if state_dir and state_dir != LAB_STATE_DIR:
            parent = copies[named.path].parent if is_named_after_cluster else Path(directory, "own")
            copies[state_dir] = parent / state_dir.resolve().name
        try:
            for original, copy in copies.items():
                copy_state(StateDir(original), StateDir(copy))
            yield copies.get(state_dir, state_dir) if state_dir else None
        except CommandError as error:
            message = str(error)
            for original, copy in copies.items():
                message = message.replace(str(copy), str(original))
            raise CommandError(message) from error
        finally:
            os.environ.pop(STATE_HOME_VARIABLE)
            os.environ.update(environment)


def copy_state(original: StateDir, copy: StateDir) -> None:
    """Copy the files of a state directory, and refer the copy to the original's releases."""
    if not original.path.is_dir():
        return
    copy.path.mkdir(parents=True)
    for file in filter(Path.exists, original.files):
        shutil.copyfile(file, copy.path / file.name)
    if original.default_site_dir.is_dir():
        copy.remember_site_dir(original.default_site_dir)
        copy.write_site_dir(original.site_dir)


def preview_change(session: OperatorSession, change: ReleaseChange) -> None:
    """Print what a release would change. Raise `CommandError` if `publish` would refuse it."""
    review = review_change(change._replace(will_confirm=sys.stdin.isatty()), session.now())
    for warning in review.threats_to_stop:
        session.echo(warning)
    print_review(session, review)
    cluster = change.release.cluster
    lines = [*review.changes.values(), *review.application.lines]
    result = "these changes to" if lines else "no change to"
    session.echo(f"This was a dry run. Without --dry-run, `publish` makes {result} {cluster}.")
    if session.as_json:
        click.echo(json.dumps({"cluster": cluster, "changes": lines}, indent=2))
