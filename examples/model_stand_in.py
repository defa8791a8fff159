"""A fake model server that counts words. A script makes it respond slowly, reject requests, or hang.

    python -m examples.model_stand_in --port 8080 --script "ok; slow; 429:1.5, ok; hang, ok" --log requests.jsonl

The script is a list of sequences, separated by ``;``. A sequence is a list of behaviours, separated by ``,``. Each new
Idempotency-Key header gets the next sequence, or a random one with ``--seed``. The n-th request with that key gets the
n-th behaviour. After the sequence ends, requests succeed. The behaviours are:

    ok        respond immediately
    slow[:S]  respond after S seconds (default 0.8)
    429[:S]   respond with 429 Too Many Requests and Retry-After: S (default 1)
    500       respond with a server error
    hang      never respond

The server also implements OpenAI's chat API and reports token usage. Chat requests cycle through ``CHATS``.

Each request is logged when it arrives, and again when it ends as ``answered`` or ``abandoned`` (by the client).
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web

DEFAULTS_S = {"slow": 0.8, "429": 1.0}
KINDS = ("ok", "slow", "429", "500", "hang")
CHATS = ("slow", "ok", "slow", "slow", "slow", "429", "slow", "slow", "500", *["slow", "slow", "ok"] * 3)
TEMPLATE_TOKENS = 30


@dataclass(frozen=True)
class Behaviour:
    kind: str
    seconds: float = 0.0


def parse_script(text: str) -> list[list[Behaviour]]:
    """Parse a script into one list of behaviours per sequence. Raise ValueError if a behaviour is invalid."""
    return [[parse_behaviour(part.strip()) for part in sequence.split(",")] for sequence in text.split(";")]


def parse_behaviour(text: str) -> Behaviour:
    kind, _, seconds = text.partition(":")
    if kind not in KINDS:
        raise ValueError(f"{text!r} is not a behaviour; choose from {', '.join(KINDS)}")
    return Behaviour(kind, float(seconds) if seconds else DEFAULTS_S.get(kind, 0.0))


class StandIn:
    """The fake model server. It calls ``note`` with a log entry when a request arrives and again when it ends."""

    def __init__(
        self, script: list[list[Behaviour]], note: Callable[[dict[str, object]], None], seed: int | None = None
    ) -> None:
        self._script = script
        self._note = note
        self._choice = None if seed is None else random.Random(seed)
        self._turns = itertools.cycle(script)
        self._sequences: dict[str, list[Behaviour]] = {}
        self._numbers = itertools.count(1)
        self.app = web.Application()
        self.app.router.add_post("/v1/summarize", self.summarize)
        self.app.router.add_post("/v1/chat/completions", self.chat)
        self._chats = itertools.cycle(map(parse_behaviour, CHATS))

    def behaviour(self, key: str) -> Behaviour:
        """Return the behaviour for the next request with this idempotency key."""
        if key not in self._sequences:
            sequence = next(self._turns) if self._choice is None else self._choice.choice(self._script)
            self._sequences[key] = list(sequence)
        return self._sequences[key].pop(0) if self._sequences[key] else Behaviour("ok")

    async def summarize(self, request: web.Request) -> web.Response:
        key = request.headers.get("Idempotency-Key", "")
        text = (await request.json())["text"]
        words = [len(paragraph.split()) for paragraph in text.split("\n\n") if paragraph.strip()]
        token = int(request.headers.get("Fencing-Token", 0))
        return await self.respond_and_log(key, self.behaviour(key), {"words": words}, token=token)

    async def chat(self, request: web.Request) -> web.Response:
        """Handle a chat completion request.

        Each word counts as one token, and the response always uses all of ``max_tokens``. A caller that disconnects
        early is still charged.
        """
        body = await request.json()
        behaviour = next(self._chats)
        prompt_tokens = TEMPLATE_TOKENS + sum(len(message["content"].split()) for message in body["messages"])
        completion_tokens = body.get("max_tokens", 16)
        usage = {
            "prompt_tokens": prompt_tokens,
            "completion_tokens": completion_tokens,
            "total_tokens": prompt_tokens + completion_tokens,
        }
        answer = {"choices": [{"message": {"role": "assistant", "content": "It depends."}}], "usage": usage}
        tokens = 0 if behaviour.kind in ("429", "500") else prompt_tokens + completion_tokens
        return await self.respond_and_log(body.get("user", ""), behaviour, answer, tokens=tokens)

    async def respond_and_log(self, key: str, behaviour: Behaviour, body: object, **facts: int) -> web.Response:
        number = next(self._numbers)
        asked = {"number": number, "key": key, **facts, "behaviour": behaviour.kind}
        self._note({"at_ms": now_ms(), "event": "asked", **asked, "seconds": behaviour.seconds})
        end = "abandoned"
        try:
            answer = await self.answer(behaviour, body)
            end = "answered"
            return answer
        finally:
            self._note({"at_ms": now_ms(), "event": end, "number": number, "key": key})

    async def answer(self, behaviour: Behaviour, body: object) -> web.Response:
        if behaviour.kind == "429":
            return web.Response(status=429, headers={"Retry-After": f"{behaviour.seconds:g}"})
        if behaviour.kind == "500":
            return web.Response(status=500)
        await asyncio.sleep(behaviour.seconds)
        if behaviour.kind == "hang":
            await asyncio.Event().wait()
        return web.json_response(body)


def now_ms() -> int:
    return round(time.time() * 1_000)


async def start(stand_in: StandIn, port: int) -> web.AppRunner:
    """Start serving on loopback. When a client disconnects, its request handler is cancelled."""
    runner = web.AppRunner(stand_in.app, handler_cancellation=True, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    return runner


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--script", type=parse_script, default=parse_script("ok; slow; 429, ok; hang, ok"))
    parser.add_argument("--seed", type=int, help="choose the script's sequences at random, instead of in order")
    parser.add_argument("--log", type=Path, required=True, help="file to log requests to, as JSON lines")
    options = parser.parse_args()
    with options.log.open("a", buffering=1) as log:
        stand_in = StandIn(options.script, lambda line: print(json.dumps(line), file=log), options.seed)
        runner = await start(stand_in, options.port)
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        print(f"the stand-in answers at http://127.0.0.1:{options.port}", flush=True)
        await stop.wait()
        await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(main())
