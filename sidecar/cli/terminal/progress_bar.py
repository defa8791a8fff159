"""A progress bar on standard error, for commands that can take minutes. It shows only on a terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def progress_bar(description: str) -> Iterator[Callable[[float], None]]:
    """Yield a function that takes the fraction which is done."""
    from rich.console import Console
    from rich.progress import Progress

    # Standard output may carry the command's data.
    with Progress(
        console=Console(stderr=True), transient=True, redirect_stdout=False, disable=not sys.stderr.isatty()
    ) as bar:
        task = bar.add_task(description, total=None)
        yield lambda fraction: bar.update(task, total=1, completed=fraction)
