"""A model, a shop and an MCP server that keep their own counts."""

import contextlib
import dataclasses
import json
import socket
import threading
import urllib.request
import uuid
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import tenure
import uvicorn
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp.types import ToolAnnotations

from tests.support.waiting import wait_until

RESET = "reset"


@tenure.resource
@dataclasses.dataclass
class Case:
    """The part of the world that one test sees.

    ``plan`` has the names of the tools that the model calls in each turn. Each call has the arguments ``case`` and
    ``note``, and the note is new in every response. The final answer lists what the tools have told the model.

    ``faults`` has a list for an event, such as "turn 2" or "refund". Each entry applies once: RESET, an HTTP status or
    a function to call. A turn with a fault is not paid. An action with a fault happens, unless the status is 429.
    """

    url: str
    mcp_url: str
    name: str
    plan: list
    faults: dict = dataclasses.field(default_factory=dict)
    before: dict = dataclasses.field(default_factory=dict)  # for an event, a function to call once before its answer
    paid: list = dataclasses.field(default_factory=list)  # (system prompt, first user message, turn)
    actions: list = dataclasses.field(default_factory=list)  # (name, note)
    told: list = dataclasses.field(default_factory=list)  # the tool results in each request

    @property
    def base_url(self):
        return f"{self.url}/{self.name}/v1"

    @property
    def shop_url(self):
        return f"{self.url}/{self.name}/shop"

    @property
    def turns(self):
        return [turn for *_, turn in self.paid]

    @property
    def done(self):
        return sorted(name for name, _ in self.actions)

    def take_fault(self, event):
        self.before.pop(event, lambda: None)()
        fault = (self.faults.get(event) or [None]).pop(0)
        return (fault() or RESET) if isinstance(fault, Callable) else fault

    def act(self, action, note):
        if (self.faults.get(action) or [None])[0] != 429:
            self.actions.append((action, note))
        return self.take_fault(action)

    def respond(self, chat):
        """Return a fault, or the model's next message."""
        texts = {role: [_text(each) for each in chat["messages"] if each["role"] == role] for role in ROLES}
        turn = len(texts["assistant"])
        self.told.append(texts["tool"])
        if fault := self.take_fault(f"turn {turn + 1}"):
            return fault
        self.paid.append(("".join(texts["system"] + texts["developer"]), texts["user"][0], turn + 1))
        if turn >= len(self.plan):
            return {"role": "assistant", "content": " | ".join([*self.paid[-1][:2], *texts["tool"]])}
        return {"role": "assistant", "tool_calls": [self._call(*each) for each in enumerate(self.plan[turn])]}

    def _call(self, index, tool):
        name, changes = tool if isinstance(tool, tuple) else (tool, {})
        arguments = json.dumps({"case": self.name, "note": f"Sorry! ({uuid.uuid4().hex[:8]})", **changes})
        function = {"name": name, "arguments": arguments}
        return {"index": index, "id": f"call_{uuid.uuid4().hex}", "type": "function", "function": function}


ROLES = ("system", "developer", "user", "assistant", "tool")


def _text(message):
    content = message.get("content") or ""
    return content if isinstance(content, str) else "".join(each.get("text", "") for each in content)


def post(shop_url, action, note):
    """Perform an action in the shop. Tools call this."""
    with urllib.request.urlopen(f"{shop_url}/{action}", json.dumps(note).encode(), timeout=60) as response:
        return json.load(response)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        _, name, service, *rest = self.path.split("/")
        case = self.server.cases[name]
        answer = (case.act(rest[0], request) or f"{rest[0]} done") if service == "shop" else case.respond(request)
        if answer == RESET:
            self.connection.shutdown(socket.SHUT_RDWR)
        elif isinstance(answer, int):
            self.send(json.dumps({"error": {"message": "not now"}}), status=answer)
        elif service == "shop":
            self.send(json.dumps(answer))
        else:
            self.complete(answer, request.get("stream"))

    def complete(self, message, stream):
        head = {"id": f"chat-{uuid.uuid4().hex}", "created": 1, "model": "gpt-5"}
        end = {"index": 0, "finish_reason": "tool_calls" if "tool_calls" in message else "stop"}
        usage = {"usage": {"prompt_tokens": 900, "completion_tokens": 100, "total_tokens": 1_000}}
        if not stream:
            self.send(
                json.dumps({**head, "object": "chat.completion", "choices": [end | {"message": message}], **usage})
            )
            return
        text = message.get("content")
        deltas = [message] if text is None else [message | {"content": text[:3]}, {"content": text[3:]}]
        chunks = [{"choices": [{"index": 0, "delta": delta, "finish_reason": None}]} for delta in deltas]
        chunks += [{"choices": [end | {"delta": {}}]}, {"choices": [], **usage}]
        lines = [*(json.dumps({**head, "object": "chat.completion.chunk", **each}) for each in chunks), "[DONE]"]
        self.send("".join(f"data: {line}\n\n" for line in lines), "text/event-stream")

    def send(self, body, kind="application/json", status=200):
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(body.encode())))
        self.send_header("retry-after", "1")
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class World(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.cases = {}
        self.mcp_url = ""

    def case(self, *plan, **faults):
        """Create a case. A turn is a tool's name, or a list of tools. A tool can be a name with changed arguments."""
        turns = [each if isinstance(each, list) else [each] for each in plan]
        case = Case(f"http://127.0.0.1:{self.server_port}", self.mcp_url, uuid.uuid4().hex, turns)
        case.faults = {event.replace("turn_", "turn "): list(each) for event, each in faults.items()}
        self.cases[case.name] = case
        return case

    def mcp_server(self):
        server = MCPServer("shop", log_level="CRITICAL")

        @server.tool()
        def notify(case: str, note: str) -> str:
            """Notify the warehouse."""
            if self.cases[case].act("notify", note) == 429:
                raise ToolError("the warehouse is closed")
            return "notify done"

        @server.tool(annotations=ToolAnnotations(readOnlyHint=True))
        def stock(case: str, note: str) -> str:
            """Return the stock."""
            self.cases[case].act("stock", note)
            return "stock done"

        return server


@contextlib.contextmanager
def serving():
    with World() as world, socket.create_server(("127.0.0.1", 0)) as listener:
        app = world.mcp_server().streamable_http_app(stateless_http=True, json_response=True)
        mcp = uvicorn.Server(uvicorn.Config(app, log_level="critical", timeout_graceful_shutdown=1))
        world.mcp_url = f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        threads = [
            threading.Thread(target=world.serve_forever, args=(0.01,), daemon=True),
            threading.Thread(target=mcp.run, args=([listener],), daemon=True),
        ]
        for thread in threads:
            thread.start()
        wait_until(lambda: mcp.started, 60)
        try:
            yield world
        finally:
            mcp.should_exit = True
            world.shutdown()
            threads[1].join()
