"""The programs in docs/guide/integrations.md and programs.py work with the real packages."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import ModuleType
from typing import Any

import pytest
from tenure import testing
from tenure._models.metering.usage import Price, read_usage

from tests.docs.page import block
from tests.recipes import programs
from tests.support.waiting import eventually, wait_until

CELERY = block("guide/integrations.md", "import Celery")


@pytest.fixture
def cluster() -> Iterator[testing.Cluster]:
    with testing.cluster() as running:
        yield running


def recipe(source: str, package: str) -> Any:
    pytest.importorskip(package, reason="make test-frameworks")
    module = ModuleType(f"recipe_{package}")
    sys.modules[module.__name__] = module  # annotations are looked up there
    exec(compile(source, f"recipe: {package}", "exec"), module.__dict__)
    return module


def served(cluster: testing.Cluster) -> set[str]:
    return {job for _, jobs, _ in cluster.sidecar.served for job in jobs}


def test_fastapi_recipe_charges_once(cluster: testing.Cluster) -> None:
    program = recipe(block("guide/python.md", "FastAPI"), "fastapi")
    from fastapi.testclient import TestClient

    with TestClient(program.app) as client:
        assert [client.post("/orders/7").json() for _ in range(2)] == ["receipt for order 7"] * 2
        wait_until(lambda: served(cluster) == {"digest"})
    assert list(cluster.sidecar.records) == ["charge/7"]
    assert asyncio.run(testing.run(program.digest)).result.startswith(b"written for")


def test_celery_recipe_charges_once(cluster: testing.Cluster) -> None:
    program = recipe(CELERY, "celery")
    from celery.contrib.testing.worker import start_worker

    # The worker sets the root logger's level for good, and its default would hide the warnings of later tests.
    with start_worker(program.app, perform_ping_check=False, loglevel="WARNING"):
        outcomes = [program.charge.delay(7) for _ in range(2)]
        assert [each.get(timeout=30) for each in outcomes] == ["receipt for order 7"] * 2
    assert list(cluster.sidecar.records) == ["charge/7"]


async def test_langgraph_recipe_resumes_after_crash(cluster: testing.Cluster) -> None:
    program = recipe(programs.CHECKPOINTED_GRAPH, "langgraph")
    asked: list[str] = []

    async def ask(prompt: str) -> str:
        asked.append(prompt.split()[0])
        if len(asked) == 2:
            raise ValueError("the model is away")
        return "done"

    program.ask = ask
    ended = await testing.run(program.research, payload={"topic": "tea"}, attempts=2)
    assert (ended.result, ended.attempts) == (b"done", 2)
    assert asked == ["plan", "write", "write"], "the plan is paid for once"
    again = await testing.run(program.research, payload={"topic": "tea"}, attempt=3)
    assert (again.result, len(asked)) == (b"done", 3), "a finished graph does not start over"


@pytest.mark.parametrize(("refuses", "status", "after"), [("/chat/completions", 429, 7), ("/v1/messages", 529, 0)])
async def test_model_api_recipe_defers_on_overload(
    cluster: testing.Cluster, monkeypatch: pytest.MonkeyPatch, refuses: str, status: int, after: float
) -> None:
    """The real clients, and a server that answers one of them that it has no room."""
    pytest.importorskip("anthropic", reason="make test-frameworks")
    with model_server(refuses, status, {"retry-after": str(after)} if after else {}) as address:
        for name, value in {"OPENAI": address, "ANTHROPIC": address}.items():
            monkeypatch.setenv(f"{name}_BASE_URL", value)
            monkeypatch.setenv(f"{name}_API_KEY", "none")
        program = recipe(programs.TWO_SDKS, "openai")
        ended = await testing.run(program.research, payload="why?")
    assert (ended.state, ended.retry_after) == ("not_now", after), ended
    assert ended.error.startswith(f"127.0.0.1 answers {status}: ")


def test_openai_and_anthropic_usage_objects_are_read_directly() -> None:
    pytest.importorskip("anthropic", reason="make test-frameworks")
    from anthropic.types import Message
    from openai.types.chat import ChatCompletion
    from openai.types.responses import Response

    cached = {"cached_tokens": 60}
    for kind, usage in (
        (ChatCompletion, {"prompt_tokens": 100, "completion_tokens": 10, "prompt_tokens_details": cached}),
        (Response, {"input_tokens": 100, "output_tokens": 10, "input_tokens_details": cached}),
        (Message, {"input_tokens": 40, "output_tokens": 10, "cache_read_input_tokens": 60}),
    ):
        answer = kind.construct(usage=usage)
        assert usage.keys() <= type(answer.usage).model_fields.keys()
        assert read_usage(answer, Price(input=3, output=15, cache_read=0.5)) == (40 * 3 + 10 * 15 + 30, 110)


@contextmanager
def model_server(refuses: str, status: int, headers: dict[str, str]) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            refused = self.path.endswith(refuses)
            body = b'{"error": {"message": "no room"}}' if refused else b'{"choices": [{"message": {"content": "so"}}]}'
            self.send_response(status if refused else 200)
            for name, value in {**headers, "content-type": "application/json", "content-length": len(body)}.items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()


async def test_mcp_recipe_refunds_once(cluster: testing.Cluster) -> None:
    program = recipe(block("guide/integrations.md", "MCPServer"), "mcp")
    from mcp import Client

    async with Client(program.server) as client:
        for _ in range(2):
            answer = await client.call_tool("refund", {"order": 7})
            assert answer.content[0].text == "order 7 is refunded"
        await eventually(lambda: "prices" in served(cluster))
    assert list(cluster.sidecar.records) == ["refund/7"]
    await program.read_prices(datetime.now(UTC))
    assert program.prices == {"tea": 4}
