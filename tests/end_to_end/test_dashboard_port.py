"""The dashboard's default port does not stop another node on the same machine."""

from __future__ import annotations

import asyncio
import sys
import urllib.request
from pathlib import Path

import pytest

from sidecar.dev.ports import free_ports
from tests.support.sidecars import START_S
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, cluster

pytestmark = pytest.mark.process

# Runs `tenure` with another default address for the dashboard, because the real one may be in use on this machine.
WITH_DEFAULT = """
import dataclasses, os, sys
from sidecar.cli import entry
from sidecar.config.settings import SETTINGS
os.environ.pop("TENURE_PAGE_LISTEN", None)
SETTINGS["page_listen"] = dataclasses.replace(SETTINGS["page_listen"], default=sys.argv.pop(1))
entry()
"""
WITH_HTTP_LISTEN = """
import os, sys
os.environ["TENURE_HTTP_LISTEN"] = sys.argv[1]
os.execv(sys.executable, [sys.executable, "-m", "sidecar", *sys.argv[2:]])
"""


def fetch(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=START_S) as response:
        return bytes(response.read())


async def test_dashboard_does_not_take_port_of_node_started_later(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with cluster(tmp_path / "c") as nodes:
        first = await nodes.launch("n1", NOW, (sys.executable, "-c", WITH_DEFAULT, address))
        await eventually(lambda: '"serving"' in first.log_tail(100) or not first.running, START_S)
        later = await nodes.launch("n2", NOW, (sys.executable, "-c", WITH_HTTP_LISTEN, address))
        await eventually(lambda: '"serving"' in later.log_tail(100) or not later.running, START_S)
        assert first.running and later.running, later.log_tail(5)
        assert b'"n2"' in await asyncio.to_thread(fetch, f"http://{address}/healthz")
        assert b"<title>Tenure</title>" in await asyncio.to_thread(fetch, (await nodes.status("n1")).dashboard.url)
