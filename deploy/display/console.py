"""Create the console on which commands print text that may contain the operator's own values."""

from rich.console import Console


def create_plain_console(*, stderr: bool = False) -> Console:
    """Return a console that prints text verbatim, without highlighting or line breaks.

    By default, Rich reads `[fd00::1]` as markup, and replaces `:package:` with an emoji.
    """
    return Console(stderr=stderr, markup=False, emoji=False, highlight=False, soft_wrap=True)
