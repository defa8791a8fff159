"""``tenure serve``: run a sidecar. What is imported here stays in its memory, so click is not."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence

from sidecar.cli.terminal.settings_flags import load_settings, parser


def run(arguments: Sequence[str]) -> int:
    """As ``app.run``, for arguments that begin with "serve"."""
    try:
        return serve(arguments[1:])
    except Exception as error:
        from sidecar.cli.terminal.failures import render

        if (status := render(error, arguments)) is None:
            raise
        return status


def serve(flags: Sequence[str]) -> int:
    """Run a sidecar until SIGTERM: a voter, or with --join one without a vote."""
    loaded = load_settings(parser("serve", serve.__doc__ or ""), flags)
    if loaded.settings.join:
        from sidecar.relay.process import run
    else:
        # pysyncobj would load it for an encryption of its own, which Tenure does not use.
        with _hidden("cryptography"):
            from sidecar.server.process import run

    return run(loaded)


@contextlib.contextmanager
def _hidden(package: str) -> Iterator[None]:
    """Meanwhile the package cannot be imported, unless it is loaded already."""
    sys.modules.setdefault(package, None)  # type: ignore[arg-type]
    try:
        yield
    finally:
        if sys.modules[package] is None:
            del sys.modules[package]
