"""``tenure serve``: run a sidecar."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

import click

from sidecar.cli.terminal.settings_flags import load_settings, parser, takes_settings


@takes_settings
def serve(context: click.Context) -> None:
    """Run a sidecar until SIGTERM: a voter, or with --join one without a vote."""
    loaded = load_settings(parser("serve", serve.__doc__ or ""), context.args)
    if loaded.settings.join:
        from sidecar.relay.process import run
    else:
        # pysyncobj would load it for an encryption of its own, which Tenure does not use.
        with _hidden("cryptography"):
            from sidecar.server.process import run

    raise SystemExit(run(loaded))


@contextlib.contextmanager
def _hidden(package: str) -> Iterator[None]:
    """Meanwhile the package cannot be imported, unless it is loaded already."""
    sys.modules.setdefault(package, None)  # type: ignore[arg-type]
    try:
        yield
    finally:
        if sys.modules[package] is None:
            del sys.modules[package]
