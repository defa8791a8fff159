"""The refund tools of docs/guide/agent-loops.md, in each framework's own loop, against a bank that counts."""

from __future__ import annotations

import json
import socket
import struct
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import ModuleType
from typing import Any

import pytest
from tenure import testing

from tests.docs.page import block
from tests.recipes import programs

PROGRAMS = {
    "OpenAI Agents SDK": block("guide/agent-loops.md", "from agents"),
    "pydantic-ai": programs.PYDANTIC_AI_REFUND,
    "LangChain and LangGraph": block("guide/agent-loops.md", "from langchain"),
}
FRAMEWORKS = {"OpenAI Agents SDK": "agents", "pydantic-ai": "pydantic_ai", "LangChain and LangGraph": "langchain"}


class Server(ThreadingHTTPServer):
    """A bank, and a model that asks for a refund before it answers."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.refunds: list[int] = []
        self.chats: list[dict[str, Any]] = []
        self.resets = False


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path != "/refunds":
            self.server.chats.append(request)
            self.respond(json.dumps(completion(len(tool_results(request)))))
            return
        self.server.refunds.append(request["order"])
        if self.server.resets:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
        else:
            self.respond("refunded")

    def respond(self, body: str) -> None:
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


def tool_results(chat: dict[str, Any]) -> list[str]:
    return [message["content"] for message in chat["messages"] if message["role"] == "tool"]


def completion(turn: int) -> dict[str, Any]:
    call = {"id": f"call-{turn}", "type": "function", "function": {"name": "refund", "arguments": '{"order": 7}'}}
    message, reason = ({"tool_calls": [call]}, "tool_calls") if turn < 1 else ({"content": "done"}, "stop")
    choice = {"index": 0, "message": {"role": "assistant", **message}, "finish_reason": reason}
    return {
        "id": f"chat-{turn}",
        "object": "chat.completion",
        "created": 1,
        "model": "fake",
        "choices": [choice],
    }


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with Server() as running:
        monkeypatch.setenv("OPENAI_BASE_URL", running.url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        threading.Thread(target=running.serve_forever, daemon=True).start()
        yield running
        running.shutdown()


@pytest.fixture(params=["async", "plain"])
def source(request: pytest.FixtureRequest, title: str, server: Server) -> str:
    changes = {"https://bank.example": server.url}
    if request.param == "plain":
        changes |= {"async def refund": "def refund", "await bank": "bank", "httpx.AsyncClient": "httpx.Client"}
    text = PROGRAMS[title]
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    return text


@pytest.fixture(params=FRAMEWORKS)
def title(request: pytest.FixtureRequest) -> str:
    pytest.importorskip(FRAMEWORKS[request.param], reason="make test-frameworks")
    return request.param


@pytest.fixture
async def start(title: str, source: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """Return a function that loads the program again, as a new process does, and returns its handler."""
    from openai import AsyncOpenAI

    def load() -> Any:
        program: Any = ModuleType("recipe")
        monkeypatch.setitem(sys.modules, "recipe", program)
        exec(compile(source, f"agent-loops.md, {title}", "exec", dont_inherit=True), program.__dict__)
        if title == "OpenAI Agents SDK":
            import agents

            agents.set_tracing_disabled(True)
            program.support.model = agents.OpenAIChatCompletionsModel("fake", openai)
        elif title == "pydantic-ai":
            from pydantic_ai.models.openai import OpenAIChatModel
            from pydantic_ai.providers.openai import OpenAIProvider

            program.support.model = OpenAIChatModel("fake", provider=OpenAIProvider(openai_client=openai))
        if hasattr(program.bank, "aclose"):
            stack.push_async_callback(program.bank.aclose)
        else:
            stack.callback(program.bank.close)
        return program.answer

    async with AsyncExitStack() as stack:
        stack.enter_context(testing.cluster())
        openai = await stack.enter_async_context(AsyncOpenAI())
        yield load


@pytest.fixture
async def handler(start: Any) -> Any:
    return start()


@pytest.mark.parametrize("crash_after", [1, 2, 3])
async def test_new_process_continues_the_loop(start: Any, server: Server, crash_after: int) -> None:
    handlers = [start(), start()]

    async def serve(run: Any) -> Any:
        return await handlers[run.attempt - 1](run)

    ended = await testing.run(serve, payload="refund order 7", crash_after=crash_after, attempts=2)
    assert (ended.state, ended.attempts, server.refunds, len(server.chats)) == ("succeeded", 2, [7], 2), ended


async def test_crash_repeats_no_turn_and_no_refund(handler: Any, server: Server) -> None:
    ended = await testing.run(handler, payload="refund order 7", crash_after=3, attempts=2)
    assert (ended.state, ended.result, server.refunds, len(server.chats)) == ("succeeded", b"done", [7], 2), ended
    assert tool_results(server.chats[-1]) == ["refunded"]
    (tool,) = (each["function"] for each in server.chats[0]["tools"])
    assert (tool["name"], tool["description"]) == ("refund", "Refund an order.")
    assert {name: each["type"] for name, each in tool["parameters"]["properties"].items()} == {"order": "integer"}
    assert tool["parameters"]["required"] == ["order"]


async def test_connection_reset_refunds_once_and_holds_occurrence(handler: Any, server: Server) -> None:
    server.resets = True
    ended = await testing.run(handler, payload="refund order 7", attempts=3)
    assert (ended.state, ended.in_doubt, server.refunds) == ("held", ("refund",), [7]), ended
