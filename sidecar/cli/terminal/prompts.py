"""Ask the user for confirmation, if there is a user to ask."""

from __future__ import annotations

import signal
import sys

from sidecar.cli.terminal.target import Target


def is_interactive(target: Target) -> bool:
    """Return whether a person sees the output and can answer a question."""
    return not target.json and all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))


def confirm(target: Target, question: str) -> bool:
    """Ask a yes-or-no question on the terminal. The default answer is no."""
    if target.implicit_cluster:
        question = f"Using {target.implicit_cluster}. {question}"
    # Restore Python's default Ctrl-C handler for the prompt, because asyncio's would not interrupt it.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        sys.stdout.flush()
        print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
        return sys.stdin.readline().strip().lower() in ("y", "yes")
    finally:
        signal.signal(signal.SIGINT, handler)
