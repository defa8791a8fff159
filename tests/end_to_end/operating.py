"""Commands and clients for real clusters that are backed up and restored."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from typing import Any

import tenure

from tests.support.sidecars import ROOT, Process

DEADLINE_S = 60.0
TTL_MS = 10_000
# Six nodes start on a machine that may have two cores: a leader that waits for a core must not lose its place.
PATIENT = {"heartbeat_ms": 200, "election_min_ms": 3_000, "election_max_ms": 5_000}


async def command(*arguments: object, status: int = 0, **settings: object) -> str:
    """Run a command, and return its output."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    environment = clean | {f"TENURE_{name.upper()}": str(value) for name, value in settings.items()}
    typed = [sys.executable, "-m", "sidecar", *map(str, arguments)]
    done = await asyncio.to_thread(
        subprocess.run, typed, env=environment, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def connect(process: Process) -> Any:
    return tenure.connect(f"unix:{process.socket}", ttl_ms=TTL_MS, timeout=DEADLINE_S, connect_timeout=DEADLINE_S)


async def new_token(client: tenure.Client) -> int:
    """Acquire and release a lease, and return its fencing token."""
    async with client.lease("ledger", wait=DEADLINE_S) as lease:
        return lease.token
