"""Reads clients/conformance/lifecycle.json, and turns its scripts into handlers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx2
import tenure
from tenure.providers import patient
from tenure.testing.cluster import present

SHARED = json.loads((Path(__file__).parents[3] / "clients/conformance/lifecycle.json").read_text())
RAISED: dict[str, Callable[[], Exception]] = {
    "fail": lambda: ValueError("no"),
    "refuse": lambda: tenure.Permanent("no"),
    "defer": lambda: tenure.NotNow("busy", after=0.01),
    "defer_untouched": lambda: tenure.NotNow("busy", after=0.01, nothing_done=True),
    "disconnect": lambda: tenure.Unavailable("no response"),  # reported like a worker that was stopped
    "mimic_timeout": lambda: tenure.Retry("cancelled: timeout"),
}


@dataclass(frozen=True)
class Row:
    """``script`` has the actions of each attempt that must start. The other fields describe the occurrence's end."""

    script: str
    state: str
    reason: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    held: bool = False
    sent: list[str] = field(default_factory=list)
    tokens: int = 0
    replays: int = 0

    def __str__(self) -> str:
        return " ".join([self.script, *map(str, self.options.values())])

    @property
    def attempts(self) -> int:
        return len(self.script.split())

    @property
    def fault(self) -> str:
        """The action that the handler cannot perform itself, if any."""
        return next((each for each in ("kill", "crash") if each in self.script), "")


TABLE = [Row(**case) for cases in SHARED["cases"].values() for case in cases]


@tenure.resource
@dataclass
class Receiver:
    sent: list[str] = field(default_factory=list)
    has_rejected: bool = False

    def receive(self, to: str) -> None:
        if to == "visa" and not self.has_rejected:
            self.has_rejected = True
            raise tenure.NotDone("declined")
        self.sent.append(to)


async def respond(name: str) -> httpx2.Response:
    given = SHARED["responses"][name]
    request = httpx2.Request("POST", "https://model.example/v1/responses")  # It is never sent.
    return httpx2.Response(given["status"], headers=given["headers"], json=given["body"], request=request)


async def post(name: str) -> httpx2.Response:
    """Get the response from a client, because only an observed request can prove a rejection."""
    async with httpx2.AsyncClient(transport=httpx2.MockTransport(lambda _: respond(name))) as client:
        return await client.post("https://model.example/v1/responses")


@tenure.effect(name="email")
async def time_out() -> None:
    raise TimeoutError


async def perform(run: tenure.Run, action: str, receiver: Receiver) -> None:
    async def deliver(to: str) -> None:
        receiver.receive(to)

    send = tenure.effect(deliver, name="send")
    name, _, argument = action.partition("=")
    match name:
        case "return":
            pass
        case "look":
            _ = run.valid
        case "doubt":
            with suppress(TimeoutError):
                await time_out()
        case "send":
            await send(argument)
        case "keyed":
            await tenure.effect(deliver, name="keyed", key="to")(argument)
        case "ask":
            await tenure.effect(deliver, name="ask", approval=True)(argument)
        case "fallback" | "batch":
            is_rejected = True
            with suppress(tenure.NotDone):
                await send("visa")
                is_rejected = False
            if is_rejected or name == "batch":
                await send("amex")
            if is_rejected and name == "batch":
                raise ValueError("one is left")
        case "reserve":
            async with run.reserve(usd=float(argument)) as call:
                call.settle(usd=float(argument))
        case "usage":
            run.spend(SHARED["usages"][argument])
        case "model":
            with patient:
                (await respond(argument)).raise_for_status()
        case "post":
            await tenure.effect(post, one_write=True)(argument)
        case _:
            raise RAISED[name]()


def scripted(row: Row, inject: Callable[[tenure.Run], Awaitable[object]], receiver: Receiver) -> Any:
    """Return a handler that follows the row's script. ``inject`` kills or crashes its run."""

    async def handler(run: tenure.Run) -> None:
        actions = row.script.split()[run.attempt - 1].split("+")
        for position, action in enumerate(actions, 1):
            if action not in ("hang", "kill", "crash"):
                await perform(run, action, receiver)
                continue
            with suppress(asyncio.CancelledError) if position < len(actions) else nullcontext():
                if action != "hang":
                    await inject(run)
                elif cluster := present():
                    cluster.advance(60)
                await asyncio.Event().wait()
            if task := asyncio.current_task():
                task.uncancel()

    return handler
