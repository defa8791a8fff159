"""A replicated agent in which one replica at a time processes the inbox.

Start it next to a sidecar, with ``TENURE_ADDRESS`` set to the sidecar's address. The comments numbered 1 to 3 mark what
makes the agent safe.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import itertools
import json
import os
import signal
import time
from dataclasses import asdict
from pathlib import Path
from typing import TextIO

import tenure

from examples.ledger import Ledger, Posting, StaleTokenError, Writer


@tenure.resource  # It differs on every replica, and only the arguments of `process` say which work that is.
class InboxAgent:
    def __init__(self, options: argparse.Namespace, history: TextIO) -> None:
        self.options = options
        self.history = history
        self.name = f"{options.name}/{os.getpid()}"
        self.agent = tenure.Agent(options.name, ttl_ms=options.ttl_ms, disconnect_grace_ms=options.grace_ms)
        self.ledger = Ledger(options.ledger)
        self.documents = sorted(options.inbox.glob("*.txt"))
        self.stopping = asyncio.Event()
        self.safe = asyncio.Event()
        self.working = False

    async def run(self) -> None:
        """Acquire the lease and work while holding it. Repeat until the agent is stopped."""
        try:
            while not self.stopping.is_set():
                try:
                    # 1. Queue for the lease. The client cancels this block before the lease can be lost.
                    async with self.agent.lease(self.options.lease, wait=60) as lease:
                        await self.work(lease)
                except tenure.LeaseHeld:
                    continue  # the lease was not granted within a minute, so queue again
                except tenure.LeaseLost as lost:
                    self.log_event("lost", token=lost.token, cause=lost.cause)
                except StaleTokenError as rejected:
                    self.log_event("rejected", cause=str(rejected))
                except tenure.TenureError as error:
                    self.log_event("error", cause=str(error))
                    await asyncio.sleep(error.retry_delay or 0.5)
        finally:
            await self.agent.close()

    async def work(self, lease: tenure.Lease) -> None:
        """Process the documents in order. After the last one, start a new round with the first."""

        # 2. The result is stored under the key, so every replica skips a document that is done. The ledger accepts
        #    one posting for each key, so an interrupted call may run again.
        @self.agent.idempotent(key=lambda key, text: key, on_owner_loss="retry", wait=30)
        async def process(key: str, text: str) -> dict[str, object]:
            await asyncio.sleep(self.options.every_ms / 1000)
            return asdict(await self.post(lease, key, text))

        self.log_lease_event("granted", lease)
        lease.on_jeopardy(self.pause)
        lease.on_safe(lambda _: self.safe.set())
        self.safe.set()
        self.working = True
        try:
            for number in itertools.count(self.ledger.last_round() or 1):
                for document in self.documents:
                    if self.stopping.is_set():
                        return
                    await process(f"inbox/{number}/{document.name}", document.read_text(encoding="utf-8"))
        finally:
            self.working = False
            self.log_event("left", token=lease.token)

    async def post(self, lease: tenure.Lease, key: str, text: str) -> Posting:
        """Write the document to the ledger in several steps. After a crash, the next attempt starts over."""
        paragraphs = [paragraph for paragraph in text.split("\n\n") if paragraph.strip()]
        # 3. Every write carries the fencing token, and the ledger rejects stale tokens.
        writer = Writer(self.name, lease.name, lease.token, attempt=0)
        if posted := self.ledger.start(writer, key, len(paragraphs)):
            return posted
        for number, paragraph in enumerate(paragraphs):
            await self.take_time(lease)
            self.ledger.count(writer, key, number, len(paragraph.split()))
        await self.take_time(lease)
        self.ledger.seal(writer, key, hashlib.sha256(text.encode()).hexdigest())
        await self.take_time(lease)
        posting = self.ledger.post(writer, key)
        self.log_lease_event("posted", lease, key=key)
        return posting

    async def take_time(self, lease: tenure.Lease) -> None:
        """Simulate the slow work of a real agent. Continue only while the lease is held and not in jeopardy."""
        await asyncio.sleep(self.options.step_ms / 1000)
        await self.safe.wait()
        lease.raise_if_lost()

    def pause(self, lease: tenure.Lease) -> None:
        """Pause the work, because the sidecar cannot confirm the lease. A later confirmation resumes the work."""
        self.safe.clear()
        self.log_event("jeopardy", token=lease.token)

    def stop(self, task: asyncio.Task[None]) -> None:
        """Shut down gracefully: finish the current document, if any, and release the lease."""
        self.stopping.set()
        if not self.working and not task.cancelling():  # A launcher may deliver the signal twice.
            task.cancel()

    def log_lease_event(self, event: str, lease: tenure.Lease, **facts: object) -> None:
        self.log_event(event, token=lease.token, remaining_ms=round(lease.remaining() * 1000), **facts)

    def log_event(self, event: str, **facts: object) -> None:
        """Append an event to this agent's history file, which shows what the agent did and when."""
        line = {"at_ms": round(time.monotonic() * 1000), "agent": self.name, "event": event, **facts}
        self.history.write(json.dumps(line) + "\n")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", required=True)
    parser.add_argument("--lease", default="inbox")
    parser.add_argument("--inbox", type=Path, required=True, help="directory of documents")
    parser.add_argument("--ledger", type=Path, required=True, help="the SQLite file that all replicas write to")
    parser.add_argument("--history", type=Path, required=True, help="file to log this agent's events to, as JSON lines")
    parser.add_argument("--ttl-ms", type=int, default=15_000, help="how long a frozen agent keeps the lease")
    parser.add_argument("--grace-ms", type=int, default=1_000, help="how long an agent that died keeps the lease")
    parser.add_argument("--every-ms", type=int, default=2_000, help="pause before each document")
    parser.add_argument("--step-ms", type=int, default=200, help="pause before each step within a document")
    return parser.parse_args()


async def main() -> None:
    options = parse()
    with options.history.open("a", buffering=1) as history:  # line-buffered, so each event is written immediately
        agent = InboxAgent(options, history)
        task = asyncio.create_task(agent.run())
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, agent.stop, task)
        with contextlib.suppress(asyncio.CancelledError):
            await task


if __name__ == "__main__":
    asyncio.run(main())
