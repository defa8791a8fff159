"""The FastAPI service of docs/guide/python.md works with the real packages."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from tenure import connect_sync, testing

from tests.docs.page import Part, block
from tests.docs.reader import ROOT, Reader
from tests.support.waiting import wait_until


def load(name: str, source: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    exec(compile(source, f"{name}.py", "exec"), module.__dict__)
    return module


def test_repeated_web_request_starts_one_occurrence(monkeypatch: pytest.MonkeyPatch) -> None:
    from fastapi.testclient import TestClient

    setup = 'import tenure\nfrom fastapi import FastAPI, Response\nagent = tenure.Agent("shop")\n'
    source = f"{setup}app = FastAPI(lifespan=agent.lifespan)\n{block('guide/python.md', 'key=order, payload')}"
    runs = []
    with testing.sidecar() as sidecar:
        monkeypatch.setenv("TENURE_ADDRESS", sidecar.address)
        shop = load("shop", source, monkeypatch)
        shop.agent.job("invoice")(lambda run: runs.append(run.run_id) or run.json())
        with connect_sync() as client, TestClient(shop.app) as web:
            for owner in ("team-a", "team-b"):
                client.apply_job("invoice", owner=owner, runbook_url="https://wiki.example", history_count=1)
                assert web.post("/orders/7/invoice").json() == {"order": "7"}
            assert len(runs) == 1
            # The next order removes this one from the history. The sidecar then keeps its result for a minute.
            assert {web.post(f"/orders/{order}/invoice").status_code for order in (8, 9)} == {200}
            wait_until(lambda: web.post("/orders/7/invoice").status_code == 410, 180)
    assert len(runs) == 3


def test_guide_commands_start_two_replicas(tmp_path: Path) -> None:
    from sidecar.dev.ports import free_ports

    (tmp_path / "service.py").write_text(block("guide/python.md", "FastAPI(lifespan"))
    ports = dict(zip(("8001", "8002"), map(str, free_ports(2)), strict=True))
    commands = re.sub("800[12]", lambda port: ports[port[0]], block("guide/python.md", "uvicorn service:app"))
    reader = Reader(ROOT / "docs/guide/python.md", tmp_path)
    reader.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    steps = [
        ("start", "tenure dev --no-agents --plain"),
        ("says", "(?s)(: ready.*){3}"),
        ("terminal", "replicas"),
        ("sh", commands),
        *(
            ("do", f"until curl -s -X POST 127.0.0.1:{port}/orders/7 | grep receipt; do :; done")
            for port in ports.values()
        ),
        ("do", "until tenure job show digest; do :; done"),
        ("do", "tenure job trigger digest --reason test --wait"),
        ("says", "written for"),
        ("do", "kill $(jobs -p); wait"),
    ]
    asyncio.run(reader.work_through(Part(kind, text, 0) for kind, text in steps))
