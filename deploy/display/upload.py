"""Show the progress of an upload to the release web site as a bar, on terminals only."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from rich.progress import Progress

from deploy.display.console import create_plain_console
from deploy.display.status import create_progress_display
from deploy.release.site_releases import UploadReporter

UPLOAD_LABEL = "Uploading"
BAR_COLUMNS = 30


def draw_upload_bar(progress: Progress, sent_bytes: int, total_bytes: int) -> None:
    """Add or update the bar in a progress display, and remove it when the upload is complete."""
    bars = [task.id for task in progress.tasks if task.description.startswith(UPLOAD_LABEL)]
    task_id = bars[0] if bars else progress.add_task(UPLOAD_LABEL, total=None)
    if sent_bytes >= total_bytes:
        progress.remove_task(task_id)
        return
    bar = "#" * (BAR_COLUMNS * sent_bytes // total_bytes)
    amount = f"{sent_bytes / 2**20:.1f} of {total_bytes / 2**20:.1f} MB"
    progress.update(task_id, description=f"{UPLOAD_LABEL} [{bar:-<{BAR_COLUMNS}}] {amount}")
    progress.start()


@contextmanager
def show_upload_progress() -> Iterator[UploadReporter]:
    """Yield a function that draws the bar. Until its first call, prompts can use the terminal."""
    progress = create_progress_display(create_plain_console(stderr=True))
    try:
        yield partial(draw_upload_bar, progress)
    finally:
        if progress.live.is_started:
            progress.stop()
