"""A stand-in for model providers that keeps its own bill.

It has its own price table and arithmetic, and imports nothing from Tenure or genai-prices. It decides what a request
costs first, and then describes that in the provider's wire format.
"""

from __future__ import annotations

import json
import socket
import struct
import threading
import uuid
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from fractions import Fraction
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

Json = dict[str, Any]

GPT = "gpt-5"
GPT_WITH_CACHE_WRITES = "gpt-5.6-terra"
CLAUDE = "claude-sonnet-4-5"
GEMINI = "gemini-2.5-flash"
GROK = "grok-3-mini"
VLLM = "own-model"
BEDROCK = "us.anthropic.claude-sonnet-4-5-20250929-v1:0"
# A router reports its charge. It has these names for models, and Azure has this deployment.
ROUTED = "openai/gpt-5"
ROUTER = "openrouter/auto"
DEPLOYMENT = "prod-chat"
ALIASES = dict.fromkeys((ROUTED, f"{ROUTED}:online", ROUTER, DEPLOYMENT), GPT)
# The image tool makes this many tokens at $30 per million. A router's web plugin costs $0.02, and a search $0.01.
IMAGE_TOKENS = 7_024
IMAGE_PRICE = 30
WEB_PLUGIN_MICROS = 20_000
SEARCH_MICROS = 10_000
# A background response reads this many tokens that its request does not contain.
RESEARCH_TOKENS = 900_000

# Dollars per million tokens: input, cache read, cache write, output. Only some models charge for cache writes.
PRICES = {
    GPT: ("1.25", "0.125", None, "10"),
    GPT_WITH_CACHE_WRITES: ("2", "0.2", "2.5", "12"),
    CLAUDE: ("3", "0.3", "3.75", "15"),
    GEMINI: ("0.3", "0.03", None, "2.5"),
    GROK: ("0.3", "0.075", None, "0.5"),
    BEDROCK: ("3.3", "0.33", "4.125", "16.5"),
    VLLM: ("0.5", "0.1", None, "2"),
    # The models of programs.py.
    "gpt-6.1-sol": ("2", "0.1", "2.5", "10"),
    "claude-sonnet-5-5": ("2", "0.1", "2.5", "10"),
}
# The prices of a whole request whose prompt has more than LONG_PROMPT tokens.
LONG_PROMPT = 200_000
LONG_PRICES = {CLAUDE: ("6", "0.6", "7.5", "22.5")}

CACHE_MIN = 1_024  # A shorter system prompt is not cached.
TEXT_TOKENS = 100
REASONING_TOKENS = 300
TOOL_CALLS = 2  # The model calls the first tool this often before it answers.
WORDS = ("All ", "done.")
HOLD_S = 120


class Step(Enum):
    """The treatment of one request. The server bills all requests that it does not throttle."""

    ANSWER = auto()
    THROTTLE = auto()  # status 429
    RESET = auto()  # reset the connection before the first byte of the answer
    CUT = auto()  # reset the connection in the middle of the answer
    HOLD = auto()  # answer after `ProviderServer.release`


@dataclass(frozen=True)
class Charge:
    """One line of the bill. The token counts do not overlap."""

    model: str
    uncached: int
    cache_read: int
    cache_write: int
    text: int
    reasoning: int
    image: int = 0  # tokens of the image tool
    fee_micros: int = 0
    factor: Fraction = Fraction(1)

    @property
    def prompt(self) -> int:
        return self.uncached + self.cache_read + self.cache_write

    @property
    def output(self) -> int:
        return self.text + self.reasoning

    @property
    def tokens(self) -> int:
        return self.prompt + self.output

    @property
    def usd_micros(self) -> Fraction:
        prices = (PRICES | LONG_PRICES if self.prompt > LONG_PROMPT else PRICES)[self.model]
        counts = (self.uncached, self.cache_read, self.cache_write, self.output)
        money = sum(count * Fraction(price) for count, price in zip(counts, prices, strict=True) if count)
        return money * self.factor + self.image * IMAGE_PRICE + self.fee_micros


@dataclass(frozen=True)
class Request:
    """The parts of a request that decide its answer and its cost."""

    model: str
    system: object
    conversation: object
    cacheable: bool
    output_max: int | None
    tool: str | None
    tool_results: int
    stream: bool

    @property
    def arguments(self) -> Json | None:
        """The arguments of the tool call that answers this request, or None if the answer is text."""
        return {"order": self.tool_results + 1} if self.tool and self.tool_results < TOOL_CALLS else None


def walk(value: object) -> Iterator[object]:
    yield value
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from walk(inner)


def count_keys(value: object, key: str) -> int:
    return sum(isinstance(each, dict) and key in each for each in walk(value))


def first_tool(tools: object) -> str | None:
    return next((each["name"] for each in walk(tools) if isinstance(each, dict) and "name" in each), None)


def text_of(value: object) -> bytes:
    return "".join(each for each in walk(value) if isinstance(each, str)).encode()


def sse(data: Json) -> bytes:
    name = f"event: {data['type']}\n" if "type" in data else ""
    return f"{name}data: {json.dumps(data)}\n\n".encode()


class Format:
    """A provider's wire format, for one request."""

    stream_type = "text/event-stream"
    throttled: Json
    throttled_headers = (("retry-after", "1"),)

    def __init__(self, path: str, body: Json) -> None:
        self.body = body
        request = self.parse(path, body)
        self.name = path.split("/")[3] if path.startswith("/openai/deployments/") else request.model
        self.request = replace(request, model=ALIASES.get(self.name, self.name))

    def uses(self, tool: str) -> bool:
        return any(each.get("type", "").startswith(tool) for each in self.body.get("tools") or ())

    def add_fees(self, charge: Charge) -> Charge:
        """Add what the request costs beyond its own tokens."""
        has_plugin = self.name.endswith(":online") or "plugins" in self.body
        return replace(
            charge,
            uncached=charge.uncached + RESEARCH_TOKENS * self.body.get("background", False),
            image=IMAGE_TOKENS * self.uses("image_generation"),
            fee_micros=WEB_PLUGIN_MICROS * has_plugin + SEARCH_MICROS * self.uses("web_search"),
            factor=Fraction("1.1" if self.body.get("inference_geo") == "us" else 1),
        )

    def reported(self, charge: Charge) -> Json:
        """Return the fields of a usage in which a router reports its charge."""
        usd = float(charge.usd_micros / 10**6)
        return (
            {"cost": usd, "is_byok": False, "cost_details": {"upstream_inference_cost": usd}}
            if "/" in self.name
            else {}
        )

    def parse(self, path: str, body: Json) -> Request:
        raise NotImplementedError

    def answer(self, charge: Charge) -> Json:
        raise NotImplementedError

    def events(self, charge: Charge) -> Iterator[bytes]:
        raise NotImplementedError


class Chat(Format):
    """Chat completions of OpenAI, xAI and vLLM."""

    throttled = {"error": {"message": "Rate limit reached.", "type": "tokens", "code": "rate_limit_exceeded"}}  # noqa: RUF012

    def parse(self, path: str, body: Json) -> Request:
        system = [each for each in body["messages"] if each["role"] in ("system", "developer")]
        rest = [each for each in body["messages"] if each not in system]
        return Request(
            body["model"], system, [rest, body.get("tools")], True,
            body.get("max_completion_tokens") or body.get("max_tokens"),
            first_tool(body.get("tools")), count_keys(rest, "tool_call_id"), body.get("stream", False),
        )  # fmt: skip

    def usage(self, charge: Charge) -> Json:
        usage: Json = {
            "prompt_tokens": charge.prompt,
            # xAI reports reasoning beside the completion, and the others as a part of it.
            "completion_tokens": charge.text if charge.model == GROK else charge.output,
            "total_tokens": charge.tokens,
            "prompt_tokens_details": {"cached_tokens": charge.cache_read},
        }
        if charge.model != VLLM:
            usage["completion_tokens_details"] = {"reasoning_tokens": charge.reasoning}
        if charge.model == GPT_WITH_CACHE_WRITES:
            usage["prompt_tokens_details"]["cache_write_tokens"] = charge.cache_write
        return usage | self.reported(charge)

    def envelope(self, kind: str, choices: list[Json], usage: Json | None = None) -> Json:
        model = DEPLOYMENT if self.name == DEPLOYMENT else self.request.model
        return {"id": "chatcmpl-1", "object": kind, "created": 1, "model": model, "choices": choices, "usage": usage}

    def message(self) -> tuple[Json, str]:
        if (arguments := self.request.arguments) is None:
            return {"role": "assistant", "content": "".join(WORDS)}, "stop"
        function = {"name": self.request.tool, "arguments": json.dumps(arguments)}
        call = {"index": 0, "id": f"call_{arguments['order']}", "type": "function", "function": function}
        return {"role": "assistant", "content": None, "tool_calls": [call]}, "tool_calls"

    def answer(self, charge: Charge) -> Json:
        message, reason = self.message()
        choice = {"index": 0, "message": message, "finish_reason": reason}
        return self.envelope("chat.completion", [choice], self.usage(charge))

    def events(self, charge: Charge) -> Iterator[bytes]:
        message, reason = self.message()
        for delta, finish in ((message, None), ({}, reason)):
            yield sse(self.envelope("chat.completion.chunk", [{"index": 0, "delta": delta, "finish_reason": finish}]))
        if (self.body.get("stream_options") or {}).get("include_usage"):
            yield sse(self.envelope("chat.completion.chunk", [], self.usage(charge)))
        yield b"data: [DONE]\n\n"


class Responses(Format):
    """OpenAI's Responses API."""

    throttled = Chat.throttled
    id = ""  # set if the server stores the response

    def parse(self, path: str, body: Json) -> Request:
        return Request(
            body["model"], body.get("instructions"), [body["input"], body.get("tools")], True,
            body.get("max_output_tokens"), first_tool(body.get("tools")), count_keys(body["input"], "output"),
            body.get("stream", False),
        )  # fmt: skip

    def answer(self, charge: Charge) -> Json:
        item: Json = {"id": f"item_{self.request.tool_results}", "status": "completed"}
        if (arguments := self.request.arguments) is None:
            text = {"type": "output_text", "text": "".join(WORDS), "annotations": []}
            item |= {"type": "message", "role": "assistant", "content": [text]}
        else:
            item |= {"type": "function_call", "call_id": f"call_{arguments['order']}", "name": self.request.tool}
            item["arguments"] = json.dumps(arguments)
        usage = {
            "input_tokens": charge.prompt,
            "input_tokens_details": {"cached_tokens": charge.cache_read, "cache_write_tokens": charge.cache_write},
            "output_tokens": charge.output,
            "output_tokens_details": {"reasoning_tokens": charge.reasoning},
            "total_tokens": charge.tokens,
        }
        tool_usage = {
            "image_gen": {"input_tokens": 0, "output_tokens": charge.image, "total_tokens": charge.image},
            "web_search": {"num_requests": int(self.uses("web_search"))},
        }
        return {
            "id": self.id or f"resp_{self.request.tool_results}",
            "background": self.body.get("background", False), "tool_usage": tool_usage,
            "object": "response", "created_at": 1, "model": charge.model, "status": "completed",
            "output": [item], "usage": usage | self.reported(charge), "parallel_tool_calls": True,
            "tool_choice": "auto", "tools": [],
        }  # fmt: skip

    def events(self, charge: Charge) -> Iterator[bytes]:
        whole = self.answer(charge)
        item = whole["output"][0]
        is_text = item["type"] == "message"
        place = {"item_id": item["id"], "output_index": 0}
        events = [
            ("created", {"response": whole | {"status": "in_progress", "output": [], "usage": None}}),
            ("output_item.added", {"output_index": 0, "item": item | {"content": []} if is_text else item}),
        ]
        if is_text:
            place["content_index"] = 0
            events.append(("content_part.added", place | {"part": item["content"][0] | {"text": ""}}))
            events += [("output_text.delta", place | {"delta": word, "logprobs": []}) for word in WORDS]
        events += [("output_item.done", {"output_index": 0, "item": item}), ("completed", {"response": whole})]
        for number, (kind, fields) in enumerate(events):
            yield sse({"type": f"response.{kind}", "sequence_number": number, **fields})


class Messages(Format):
    """Anthropic's Messages API."""

    throttled = {"type": "error", "error": {"type": "rate_limit_error", "message": "Rate limit reached."}}  # noqa: RUF012

    def parse(self, path: str, body: Json) -> Request:
        return Request(
            body["model"], body.get("system"), [body["messages"], body.get("tools")],
            count_keys(body, "cache_control") > 0, body["max_tokens"], first_tool(body.get("tools")),
            count_keys(body["messages"], "tool_use_id"), body.get("stream", False),
        )  # fmt: skip

    def answer(self, charge: Charge) -> Json:
        block: Json = {"type": "text", "text": "".join(WORDS)}
        if arguments := self.request.arguments:
            block = {"type": "tool_use", "id": f"toolu_{arguments['order']}", "name": self.request.tool}
            block["input"] = arguments
        usage = {
            "input_tokens": charge.uncached,
            "cache_read_input_tokens": charge.cache_read,
            "cache_creation_input_tokens": charge.cache_write,
            "cache_creation": {"ephemeral_5m_input_tokens": charge.cache_write, "ephemeral_1h_input_tokens": 0},
            "output_tokens": charge.output,
            "inference_geo": self.body.get("inference_geo", "global"),
            "server_tool_use": {"web_search_requests": int(self.uses("web_search")), "web_fetch_requests": 0},
            **self.reported(charge),
        }
        return {
            "id": "msg_1", "type": "message", "role": "assistant", "model": charge.model, "content": [block],
            "stop_reason": "tool_use" if arguments else "end_turn", "stop_sequence": None, "usage": usage,
        }  # fmt: skip

    def events(self, charge: Charge) -> Iterator[bytes]:
        whole = self.answer(charge)
        block = whole["content"][0]
        if block["type"] == "text":
            empty = {"text": ""}
            deltas = [{"type": "text_delta", "text": word} for word in WORDS]
        else:
            empty = {"input": {}}
            deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
        # The first event has the prompt's tokens, and only the last delta has the final count of the output.
        start = whole | {"content": [], "stop_reason": None, "usage": whole["usage"] | {"output_tokens": 1}}
        yield sse({"type": "message_start", "message": start})
        yield sse({"type": "content_block_start", "index": 0, "content_block": block | empty})
        for delta in deltas:
            yield sse({"type": "content_block_delta", "index": 0, "delta": delta})
        yield sse({"type": "content_block_stop", "index": 0})
        stop = {"stop_reason": whole["stop_reason"], "stop_sequence": None}
        # The last delta repeats the counts of the prompt, without the retention of cache writes.
        counts = {name: count for name, count in whole["usage"].items() if name.endswith(("tokens", "cost"))}
        yield sse({"type": "message_delta", "delta": stop, "usage": counts})
        yield sse({"type": "message_stop"})


class Gemini(Format):
    """Google's generateContent."""

    throttled = {  # noqa: RUF012
        "error": {
            "code": 429,
            "status": "RESOURCE_EXHAUSTED",
            "message": "Resource has been exhausted.",
            "details": [{"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "1s"}],
        }
    }
    throttled_headers = ()

    def parse(self, path: str, body: Json) -> Request:
        model, _, method = path.rpartition("/")[2].partition(":")
        config = body.get("generationConfig", {})
        contents = body["contents"]
        # The API accepts each field in camel case and in snake case.
        return Request(
            model, body.get("systemInstruction") or body.get("system_instruction"), [contents, body.get("tools")], True,
            config.get("maxOutputTokens") or config.get("max_output_tokens"), first_tool(body.get("tools")),
            count_keys(contents, "functionResponse") + count_keys(contents, "function_response"),
            method == "streamGenerateContent",
        )  # fmt: skip

    def chunk(self, part: Json, usage: Json, **candidate: str) -> Json:
        candidates = [{"content": {"role": "model", "parts": [part]}, "index": 0, **candidate}]
        return {"candidates": candidates, "usageMetadata": usage, "modelVersion": GEMINI, "responseId": "1"}

    def answer(self, charge: Charge, text: str = "".join(WORDS)) -> Json:
        usage = {
            "promptTokenCount": charge.prompt,
            "candidatesTokenCount": charge.text,
            "thoughtsTokenCount": charge.reasoning,
            "totalTokenCount": charge.tokens,
            **({"cachedContentTokenCount": charge.cache_read} if charge.cache_read else {}),
        }
        arguments = self.request.arguments
        part = {"functionCall": {"name": self.request.tool, "args": arguments}} if arguments else {"text": text}
        return self.chunk(part, usage, finishReason="STOP")

    def events(self, charge: Charge) -> Iterator[bytes]:
        # Every chunk has a usage, but only the last one is complete.
        so_far = {"promptTokenCount": charge.prompt, "candidatesTokenCount": 1, "totalTokenCount": charge.prompt + 1}
        if not self.request.arguments:
            yield sse(self.chunk({"text": WORDS[0]}, so_far))
        yield sse(self.answer(charge, WORDS[1]))


class Converse(Format):
    """Bedrock's Converse API."""

    stream_type = "application/vnd.amazon.eventstream"
    throttled = {"message": "Too many requests, please wait before trying again."}  # noqa: RUF012
    throttled_headers = (("x-amzn-errortype", "ThrottlingException"),)

    def parse(self, path: str, body: Json) -> Request:
        *_, model, method = path.split("/")
        return Request(
            model, body.get("system"), [body["messages"], body.get("toolConfig")], count_keys(body, "cachePoint") > 0,
            body.get("inferenceConfig", {}).get("maxTokens"), first_tool(body.get("toolConfig")),
            count_keys(body["messages"], "toolResult"), method == "converse-stream",
        )  # fmt: skip

    def answer(self, charge: Charge) -> Json:
        block: Json = {"text": "".join(WORDS)}
        if arguments := self.request.arguments:
            block = {"toolUse": {"toolUseId": f"t{arguments['order']}", "name": self.request.tool, "input": arguments}}
        usage = {
            "inputTokens": charge.uncached,
            "cacheReadInputTokens": charge.cache_read,
            "cacheWriteInputTokens": charge.cache_write,
            "outputTokens": charge.output,
            "totalTokens": charge.tokens,
        }
        return {
            "output": {"message": {"role": "assistant", "content": [block]}}, "usage": usage,
            "stopReason": "tool_use" if arguments else "end_turn", "metrics": {"latencyMs": 1},
        }  # fmt: skip

    def events(self, charge: Charge) -> Iterator[bytes]:
        whole = self.answer(charge)
        index = {"contentBlockIndex": 0}
        yield self.frame("messageStart", {"role": "assistant"})
        deltas: list[Json] = [{"text": word} for word in WORDS]
        if call := whole["output"]["message"]["content"][0].get("toolUse"):
            deltas = [{"toolUse": {"input": json.dumps(call.pop("input"))}}]
            yield self.frame("contentBlockStart", index | {"start": {"toolUse": call}})
        for delta in deltas:
            yield self.frame("contentBlockDelta", index | {"delta": delta})
        yield self.frame("contentBlockStop", index)
        yield self.frame("messageStop", {"stopReason": whole["stopReason"]})
        yield self.frame("metadata", {"usage": whole["usage"], "metrics": whole["metrics"]})

    @staticmethod
    def frame(kind: str, data: Json) -> bytes:
        """Encode one message of an AWS event stream. Header type 7 is a string."""
        fields = {":event-type": kind, ":content-type": "application/json", ":message-type": "event"}
        headers = b"".join(
            bytes([len(name)]) + name.encode() + struct.pack(">BH", 7, len(value)) + value.encode()
            for name, value in fields.items()
        )
        payload = json.dumps(data).encode()
        prelude = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
        message = prelude + struct.pack(">I", zlib.crc32(prelude)) + headers + payload
        return message + struct.pack(">I", zlib.crc32(message))


FORMATS: dict[str, Callable[[str, Json], Format]] = {
    "/chat/completions": Chat,
    "/responses": Responses,
    "/messages": Messages,
    ":generateContent": Gemini,
    ":streamGenerateContent": Gemini,
    "/converse": Converse,
    "/converse-stream": Converse,
}


class ProviderServer(ThreadingHTTPServer):
    """Serves all formats on one loopback port. Requests consume ``script``, and are answered once it is empty."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.script: deque[Step] = deque()
        self.charges: list[Charge] = []
        # In the worst case, each byte of a prompt is a token, and each answer is as long as its request allows.
        self.worst_case = False
        self.released = threading.Event()
        # The responses that can be fetched. Background responses finish at `release`, or when they are cancelled.
        self.stored: dict[str, tuple[Responses, Charge]] = {}
        self._cache: set[tuple[str, bytes]] = set()
        self._lock = threading.Lock()

    @property
    def usd_micros(self) -> float:
        return float(sum(charge.usd_micros for charge in self.charges))

    @property
    def tokens(self) -> int:
        return sum(charge.tokens + charge.image for charge in self.charges)

    def release(self) -> None:
        self.released.set()

    def accept(self, wire: Format) -> tuple[Step, Charge | None]:
        """Take the next step of the script, and bill the request unless that step throttles it."""
        with self._lock:
            step = self.script.popleft() if self.script else Step.ANSWER
            if step is Step.THROTTLE:
                return step, None
            self.charges.append(wire.add_fees(self._count(wire.request)))
            if isinstance(wire, Responses) and (wire.body.get("background") or wire.body.get("store")):
                wire.id = f"resp_{uuid.uuid4().hex}"
                self.stored[wire.id] = wire, self.charges[-1]
            return step, self.charges[-1]

    def _count(self, request: Request) -> Charge:
        bytes_per_token = 1 if self.worst_case else 4
        prefix = text_of(request.system)
        system = len(prefix) // bytes_per_token
        read = 0
        written = 0
        if request.cacheable and system >= CACHE_MIN:
            if (request.model, prefix) in self._cache:
                read = system
            elif PRICES[request.model][2]:
                written = system
            self._cache.add((request.model, prefix))
        uncached = system - read - written + len(text_of(request.conversation)) // bytes_per_token
        output = TEXT_TOKENS + REASONING_TOKENS
        if request.output_max is not None:
            output = request.output_max if self.worst_case else min(output, request.output_max)
        text = min(output, TEXT_TOKENS)
        # At xAI, a request's maximum does not bound the reasoning.
        reasoning = REASONING_TOKENS if request.model == GROK else output - text
        return Charge(request.model, uncached, read, written, text, reasoning)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: ProviderServer

    def handle(self) -> None:
        with suppress(ConnectionError):  # The client may have been killed.
            super().handle()

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        wire, charge = self.server.stored[path.rpartition("/")[2]]
        if "stream=true" in query:
            self.send(200, wire.stream_type, list(wire.events(charge))[1:])
        else:
            self.send_stored(wire, charge, "completed" if self.server.released.is_set() else "in_progress")

    def send_stored(self, wire: Format, charge: Charge, status: str) -> None:
        unfinished = {"usage": None, "output": []} if status in ("queued", "in_progress") else {}
        self.send(200, "application/json", [json.dumps(wire.answer(charge) | unfinished | {"status": status}).encode()])

    def do_POST(self) -> None:
        path = unquote(self.path.partition("?")[0])
        if path.endswith("/cancel"):
            self.send_stored(*self.server.stored[path.split("/")[-2]], "cancelled")
            return
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        wire = next(kind for suffix, kind in FORMATS.items() if path.endswith(suffix))(path, body)
        step, charge = self.server.accept(wire)
        if charge is None:
            self.send(429, "application/json", [json.dumps(wire.throttled).encode()], wire.throttled_headers)
            return
        if step is Step.RESET:
            self.reset()
            return
        if step is Step.HOLD:
            self.server.released.wait(HOLD_S)
        if body.get("background") and not wire.request.stream:
            self.send_stored(wire, charge, "queued")
            return
        if wire.request.stream:
            kind = wire.stream_type
            parts = list(wire.events(charge))
        else:
            whole = json.dumps(wire.answer(charge)).encode()
            kind = "application/json"
            parts = [whole[:40], whole[40:]]
        self.send(200, kind, parts, cut=step is Step.CUT)

    def send(
        self, status: int, kind: str, parts: list[bytes], headers: tuple[tuple[str, str], ...] = (), cut: bool = False
    ) -> None:
        self.send_response(status)
        for name, value in (("content-type", kind), ("transfer-encoding", "chunked"), *headers):
            self.send_header(name, value)
        self.end_headers()
        for part in parts[:1] if cut else [*parts, b""]:
            self.wfile.write(b"%x\r\n%b\r\n" % (len(part), part))
        if cut:
            self.reset()

    def reset(self) -> None:
        """Close the connection with a TCP reset."""
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()
        self.close_connection = True

    def log_message(self, *_: object) -> None:
        """Keep the tests' output free of request logs."""


@contextmanager
def provider_server() -> Iterator[ProviderServer]:
    with ProviderServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.release()
            server.shutdown()
            thread.join()
