"""A real sidecar for tests: a single-node cluster that keeps its data in a temporary directory."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tenure._api.sync import connect_sync
from tenure._base import errors
from tenure._session.connection.addresses import require_unix_sockets

START_S = 60.0
TRY_S = 1.0
# Seconds to wait for a graceful shutdown before the sidecar is killed. A graceful shutdown waits for any clients that
# tests have left open. The data is discarded anyway, so a kill loses nothing.
STOP_S = 2.0


@dataclass(frozen=True, slots=True)
class Sidecar:
    """A running sidecar. Pass its address to `connect`, or set TENURE_ADDRESS to it."""

    address: str
    log: Path
    process: subprocess.Popen[bytes]


def _serve_command() -> list[str]:
    """Return the ``tenure serve`` command from this Python environment, the PATH, or the tools of pipx or uv."""
    # An IDE or a CI job often runs tests without the tools' directory on its PATH.
    tools = [os.environ.get(name) for name in ("PIPX_BIN_DIR", "UV_TOOL_BIN_DIR", "XDG_BIN_HOME")]
    for path in (str(Path(sys.executable).parent), os.environ.get("PATH"), *tools, os.path.expanduser("~/.local/bin")):
        found = shutil.which("tenure", path=path) if path else None
        if found:
            return [found, "serve"]
    raise RuntimeError(
        "a real sidecar needs the `tenure` command, which is not on the PATH or in ~/.local/bin. Install it with "
        "`pipx install .` or `uv tool install .` in a checkout of Tenure's repository"
    )


@contextmanager
def _reserve_port() -> Iterator[int]:
    """Yield a free port. On Linux it stays bound, so that no other socket takes it before the sidecar listens on it."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port: int = probe.getsockname()[1]
        # On systems other than Linux, the sidecar cannot bind the port while this socket is open.
        if sys.platform != "linux":
            probe.close()
        yield port


@contextmanager
def sidecar(**settings: object) -> Iterator[Sidecar]:
    """Run a real sidecar for the duration of ``with tenure.testing.sidecar() as sidecar:``.

    Startup takes a few seconds, so share the sidecar between tests. ``settings`` are the settings of ``tenure serve``
    in lower case, such as ``tenants="acme,default"``.

    The ``tenure`` command must be installed: in this environment, on the PATH, or as a tool of pipx or uv.
    """
    require_unix_sockets("the sidecar")
    with tempfile.TemporaryDirectory(prefix="tenure-") as name, _reserve_port() as port:
        directory = Path(name)
        wanted = {
            "node_id": "n1",
            "cluster_id": "tests",
            "peers": f"n1=127.0.0.1:{port}",
            "insecure": "true",
            "bootstrap": "true",
            "data_dir": directory / "data",
            "socket": directory / "t.sock",
            "http_listen": "",
            **settings,
        }
        command = _serve_command()
        environment = _inherit_environment(executable=command[0])
        environment |= {f"TENURE_{key.upper()}": str(value) for key, value in wanted.items()}
        with (directory / "log").open("wb") as log:
            process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        running = Sidecar(f"unix:{wanted['socket']}", directory / "log", process)
        try:
            _wait_until_ready(running)
            yield running
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)
            process.kill()
            process.wait()


def _inherit_environment(executable: str) -> dict[str, str]:
    """Return the variables of this process that the sidecar may see."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("TENURE_")}
    if Path(executable).parent != Path(sys.executable).parent:
        # The tool has its own environment, into which this project's packages must not leak.
        environment = {key: value for key, value in environment.items() if key not in ("PYTHONPATH", "PYTHONHOME")}
    return environment


def _wait_until_ready(starting: Sidecar) -> None:
    """Wait until the sidecar accepts a session. Raise RuntimeError if it exits or takes too long."""
    deadline = time.monotonic() + START_S
    while True:
        try:
            connect_sync(starting.address, connect_timeout=TRY_S).close()
            return
        except errors.TenureError as error:
            if starting.process.poll() is not None or time.monotonic() > deadline:
                log = starting.log.read_text()[-2000:]
                raise RuntimeError(f"the sidecar did not start: {error.message}; its log: {log}") from None
