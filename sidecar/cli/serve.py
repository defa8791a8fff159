"""``tenure serve``: run a sidecar. This module avoids click, because every import stays in the sidecar's memory."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from sidecar.cli.terminal.settings_flags import build_parser, load_settings
from sidecar.host.open_files import raise_limit

# prometheus_client loads these for its own HTTP server and client, which Tenure does not use.
UNUSED_HTTP = ("http.server", "socketserver", "urllib.error", "urllib.request", "wsgiref.simple_server")


def run(arguments: Sequence[str]) -> int:
    """Run ``tenure serve`` and return its exit status, like ``app.run``. The first argument must be "serve"."""
    try:
        return serve(arguments[1:])
    except Exception as error:
        from sidecar.cli.terminal.failures import render

        status = render(error, arguments)
        if status is None:  # an unexpected error
            raise
        return status


def serve(flags: Sequence[str]) -> int:
    """Run a sidecar until SIGTERM. It is a voter, with --single the only one, or with --join a non-voting relay."""
    loaded = load_settings(build_parser("serve", serve.__doc__ or ""), flags)
    # Load prometheus_client with placeholders for its unused HTTP modules. This saves 2 MB of resident memory in a
    # voter and 2.5 MB in a relay (measured on Linux, Python 3.11). If a future prometheus_client fails to load this
    # way, the next import loads it with the real modules.
    with contextlib.suppress(Exception), _replace_modules(dict.fromkeys(UNUSED_HTTP, _Placeholder("unused", (), {}))):
        import prometheus_client  # noqa: F401
    if loaded.settings.join:
        from sidecar.relay.process import run
    else:
        # APSW finds its checksum extension through this module, which needs tempfile only for zipped packages.
        with _replace_modules({"tempfile": _Placeholder("unused", (), {})}):
            import importlib.resources  # noqa: F401
        # pysyncobj imports cryptography for its own encryption, which Tenure does not use. Blocking it saves 6.5 MB.
        with _replace_modules({"cryptography": None}):
            from sidecar.server.process import run

    raise_limit()
    return run(loaded)


class _Placeholder(type):
    """A metaclass for placeholders: every public attribute of a placeholder is another placeholder class."""

    def __getattr__(cls, name: str) -> _Placeholder:
        if name.startswith("_"):
            raise AttributeError(name)
        return _Placeholder(name, (), {})


@contextlib.contextmanager
def _replace_modules(replacements: Mapping[str, Any]) -> Iterator[None]:
    """Replace the given modules inside the ``with`` block, unless they are already loaded.

    A replacement of None makes the import fail.
    """
    absent = {name: replacement for name, replacement in replacements.items() if name not in sys.modules}
    sys.modules.update(absent)
    try:
        yield
    finally:
        for name in absent:
            del sys.modules[name]
