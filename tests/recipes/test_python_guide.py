"""The FastAPI service of docs/guide/python.md works with the real packages."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from tenure import connect_sync, step, testing

from tests.docs.page import Part, block
from tests.docs.reader import ROOT, Reader
from tests.support.waiting import wait_until

USAGE = {"input_tokens": 1_000, "output_tokens": 100, "total_tokens": 1_100}
COST_MICROS = 210  # USAGE at the prices of gpt-4o-mini
MESSAGE = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "News"}]}


def load(name: str, source: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    exec(compile(source, f"{name}.py", "exec"), module.__dict__)
    return module


@contextmanager
def model_server() -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            answer = {"object": "response", "model": "gpt-4o-mini", "output": [MESSAGE], "usage": USAGE}
            body = json.dumps(answer).encode()
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    for package in ("fastapi", "openai"):
        pytest.importorskip(package, reason="make test-frameworks")
    with model_server() as url:
        monkeypatch.setenv("OPENAI_BASE_URL", url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        yield load("service", block("guide/python.md", "FastAPI(lifespan"), monkeypatch)


def test_the_service_survives_every_interruption(service: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    offers = itertools.count()

    @step
    async def write(customer: str, day: str) -> str:
        return f"Offer {next(offers)}"  # a model's text differs in every call

    monkeypatch.setattr(service, "write", write)
    testing.explore(service.digest, payload={"customer": "ann"}, effects={"email": service.outbox}).assert_ok()


@pytest.mark.process
def test_a_customer_gets_a_job_that_is_charged_to_the_budget(
    service: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from fastapi.testclient import TestClient

    def tenure(words: list[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    (tmp_path / "budgets.yaml").write_text(block("guide/python.md", "budgets:"))
    commands = block("guide/python.md", "uvicorn service:app").splitlines()
    apply, trigger, explain = (["sh", "-c", line] for line in commands if line.startswith("tenure "))
    with testing.sidecar() as sidecar:
        monkeypatch.setenv("TENURE_ADDRESS", sidecar.address)
        # A new cluster accepts budgets only after it has raised its feature level.
        wait_until(lambda: tenure(apply).returncode == 0, 60)
        with TestClient(service.app) as http, connect_sync() as client:
            assert http.put("/customers/ann?zone=Asia/Tokyo").status_code == 200
            assert http.get("/customers").json() == ["ann"]
            assert tenure(trigger).returncode == 0
            wait_until(lambda: client.occurrences("digest-ann", state="succeeded"), 60)
            assert tenure(explain).returncode == 0
            (budget,) = json.loads(tenure(["tenure", "budget", "ls", "--json"]).stdout)
            assert http.delete("/customers/ann").status_code == 200
            assert http.get("/customers").json() == []
    assert "email to ann" in capsys.readouterr().out
    assert [use["spent"] for use in budget["uses"]] == [COST_MICROS]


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
                client.apply_job("invoice", owner=owner, runbook_url="https://wiki.example")
                assert web.post("/orders/7/invoice").json() == {"order": "7"}
            assert len(runs) == 1
            # A busy day pushes the order out of the history. The sidecar then keeps its result for a minute.
            assert {web.post(f"/orders/{order}/invoice").status_code for order in range(100, 220)} == {200}
            wait_until(lambda: web.post("/orders/7/invoice").status_code == 410, 180)
    assert len(runs) == 121


def test_guide_commands_start_two_replicas(service: Any, tmp_path: Path) -> None:
    from sidecar.dev.ports import free_ports

    (tmp_path / "service.py").write_text(block("guide/python.md", "FastAPI(lifespan"))
    (tmp_path / "budgets.yaml").write_text(block("guide/python.md", "budgets:"))
    ports = dict(zip(("8001", "8002"), map(str, free_ports(2)), strict=True))
    commands = re.sub("800[12]", lambda port: ports[port[0]], block("guide/python.md", "uvicorn service:app"))
    reader = Reader(ROOT / "docs/guide/python.md", tmp_path)
    reader.environment |= {name: os.environ[name] for name in ("OPENAI_BASE_URL", "OPENAI_API_KEY")}
    reader.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    steps = [
        ("start", "tenure dev --no-agents --plain"),
        ("says", "(?s)(: ready.*){3}"),
        ("terminal", "replicas"),
        ("sh", commands),
        ("do", "until tenure job occurrences digest-ann | grep succeeded; do :; done; kill $(jobs -p); wait"),
    ]
    asyncio.run(reader.work_through(Part(kind, text, 0) for kind, text in steps))
