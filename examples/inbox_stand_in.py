"""A fake mail server, shop, model and chat for docs/start/tutorial.md. It prints every action, and deduplicates none.

    python inbox_stand_in.py PORT

    POST /inbox/CUSTOMER     deliver the body as an email; GET lists the emails
    POST /model              set the model to "ok", "down" (HTTP 500) or "hang" (in the last turn of a loop)
    GET  /counts             count the model's answers, the replies and the refunds

The service calls /orders/N, /replies, /refunds and /v1/chat/completions. Tenure posts to /chat in Slack's format.
"""

import json
import re
import sys
import uuid
from collections import defaultdict
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

inboxes: defaultdict[str, list[dict[str, str]]] = defaultdict(list)
actions: dict[str, list[str]] = {"model": [], "replies": [], "refunds": []}


def record(kind: str, text: str) -> None:
    actions[kind].append(text)
    print(f"{kind}: {text}", flush=True)


def next_tool_call(messages: list[dict[str, Any]]) -> dict[str, str] | None:
    """Follow the model's script: look up the order, reply, and refund if the email asks for it."""
    mail = next(each["content"] for each in messages if each["role"] == "user")
    order = int(number[0]) if (number := re.search(r"\d+", mail)) else 1
    plan = [("look_up", {"order": order}), ("reply", {"text": f"We are looking into order {order}."})]
    if "refund" in mail.lower():
        plan.append(("refund", {"order": order, "usd": 240}))
    calls = [{"name": name, "arguments": json.dumps(arguments)} for name, arguments in plan]
    turn = sum(each["role"] == "tool" for each in messages)
    return calls[turn] if turn < len(calls) else None


def completion(model: str, call: dict[str, str] | None) -> dict[str, object]:
    message: dict[str, object] = {"role": "assistant", "content": "The email is answered."}
    if call:
        message = {"role": "assistant", "tool_calls": [{"id": uuid.uuid4().hex, "type": "function", "function": call}]}
    usage = {"prompt_tokens": 200, "completion_tokens": 50, "total_tokens": 250}
    choices = [{"index": 0, "message": message, "finish_reason": "tool_calls" if call else "stop"}]
    return {"id": "fake", "object": "chat.completion", "created": 1, "model": model, "choices": choices, "usage": usage}


class StandIn(BaseHTTPRequestHandler):
    model_state = "ok"

    def do_GET(self) -> None:
        match self.path.split("/")[1:]:
            case ["inbox", customer]:
                self.respond(inboxes[customer])
            case ["orders", order]:
                self.respond({"order": order, "usd": 240, "state": "lost in transit"})
            case ["counts"]:
                self.respond({kind: len(each) for kind, each in actions.items()})
            case _:
                self.respond("unknown path", 404)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        match self.path.split("/")[1:]:
            case ["v1", "chat", "completions"]:
                return self.complete(json.loads(body))
            case ["inbox", customer]:
                inboxes[customer].append({"id": f"{customer}-{uuid.uuid4().hex[:8]}", "text": body})
            case ["replies" | "refunds" as kind]:
                record(kind, body)
            case ["chat"]:
                print("chat:", json.loads(body)["text"], flush=True)
            case ["model"] if body in ("ok", "down", "hang"):
                StandIn.model_state = body
            case _:
                return self.respond("unknown path, or a model state other than ok, down and hang", 404)
        return self.respond("ok")

    def complete(self, request: dict[str, Any]) -> None:
        call = next_tool_call(request["messages"])
        if self.model_state == "down":
            self.respond({"error": {"message": "the model is down"}}, 500)
        elif self.model_state == "hang" and not call:
            print("the model hangs", flush=True)
            self.rfile.read()  # until the caller disconnects
        else:
            record("model", call["name"] if call else "done")
            self.respond(completion(request["model"], call))

    def respond(self, value: object, status: int = 200) -> None:
        body = f"{json.dumps(value)}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        """Omit the access log, in which polls would bury the actions."""


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), StandIn) as server, suppress(KeyboardInterrupt):
        print(f"the stand-in listens on port {server.server_port}", flush=True)
        server.serve_forever()
