"""A model provider that keeps a bill, and a slow mail server that notices when a sender hangs up."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Any

from chaos.emails.night.agent import INPUT_PRICE, OUTPUT_PRICE
from chaos.emails.night.plan import recipients
from chaos.emails.plan import Server
from chaos.emails.servers import Connection, Entry, Servers

USAGE = {"prompt_tokens": 100, "completion_tokens": 300, "total_tokens": 400}
CALL_MICROS = USAGE["prompt_tokens"] * INPUT_PRICE + USAGE["completion_tokens"] * OUTPUT_PRICE
MODEL_S = 0.2


class NightServers(Servers):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.effects_s: Sequence[float] = (0,)
        self.outage = False
        self.errors = 0
        self.open: list[Entry] = []  # the delivered emails whose senders still wait for the response
        self.abandoned: list[Entry] = []
        self._seed = seed
        self._releases: dict[str, asyncio.Event] = {}

    @property
    def bill_micros(self) -> int:
        return len(self.charges) * CALL_MICROS

    def open_from(self, replica: str) -> set[str]:
        """Return the recipients of the emails for whose responses a replica waits."""
        return {entry.customer for entry in self.open if entry.agent == replica}

    @contextlib.contextmanager
    def withholding(self, replica: str) -> Iterator[None]:
        """Delay the mail server's responses to a replica until the block ends."""
        self._releases[replica] = asyncio.Event()
        try:
            yield
        finally:
            self._releases.pop(replica).set()

    async def respond(self, server: Server, request: Any, agent: str, connection: Connection) -> tuple[HTTPStatus, Any]:
        if server is not Server.MODEL:
            await self._deliver(Entry(request["to"], request["text"], agent), connection)
            return HTTPStatus.OK, {}
        if self.outage:
            self.errors += 1
            return HTTPStatus.INTERNAL_SERVER_ERROR, {"error": {"type": "server_error", "message": "an outage"}}
        completion = self._complete(request["messages"], agent)
        await asyncio.sleep(MODEL_S)
        return HTTPStatus.OK, completion

    def _complete(self, messages: list[Any], agent: str) -> Any:
        ticket = messages[0]["content"]
        turn = sum(message["role"] == "tool" for message in messages)
        self.charges.append(Entry(ticket, f"turn {turn}", agent))
        # The serial number makes every answer unique, like the output of a real model.
        serial = f"answer-{len(self.charges)}"
        message: dict[str, Any] = {"role": "assistant", "content": serial}
        if left := recipients(ticket)[turn:]:
            function = {"name": "email", "arguments": json.dumps({"to": left[0], "text": serial})}
            message["tool_calls"] = [{"id": serial, "type": "function", "function": function}]
        choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if left else "stop"}
        return {"id": serial, "object": "chat.completion", "model": "stand-in", "choices": [choice], "usage": USAGE}

    async def _deliver(self, entry: Entry, connection: Connection) -> None:
        self.emails.append(entry)
        self.open.append(entry)
        await asyncio.sleep(random.Random(f"{self._seed} {entry.customer}").choice(self.effects_s))
        if release := self._releases.get(entry.agent):
            await release.wait()
        self.open.remove(entry)
        if connection.reader.at_eof() or connection.writer.is_closing():
            self.abandoned.append(entry)
