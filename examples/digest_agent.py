"""A replicated agent that serves scheduled jobs. Each occurrence of a job runs on one replica.

Start it next to a sidecar, with ``TENURE_ADDRESS`` set to the sidecar's address, and apply ``jobs.yaml`` once.
``make run`` does both, with three agents. The comments numbered 1 to 4 mark what makes the agent safe.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import json
import os
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TextIO

import tenure

from examples.ledger import Ledger, StaleTokenError, Writer


@tenure.resource  # It differs on every replica, and only the arguments of its steps say which work they are.
class DigestAgent:
    """The job handlers, and a log of what they did."""

    def __init__(self, options: argparse.Namespace, history: TextIO) -> None:
        self.options = options
        self.history = history
        self.name = f"{options.name}/{os.getpid()}"
        self.ledger = Ledger(options.ledger)
        self.documents: list[Path] = sorted(options.inbox.glob("*.txt"))

    async def digest(self, run: tenure.Run) -> dict[str, object]:
        """Write the digest of one document to the ledger. The due time selects the document."""
        text = self.document(run).read_text(encoding="utf-8")
        paragraphs = [paragraph for paragraph in text.split("\n\n") if paragraph.strip()]
        with self.cleaning_up(run):
            words = [await self.count_words(paragraph) for paragraph in paragraphs]
            return await self.write(run, words, digest_of(text))

    # 1. A step stores its result, so a later attempt counts only the remaining paragraphs.
    @tenure.step
    async def count_words(self, paragraph: str) -> int:
        await self.take_time()
        return len(paragraph.split())

    def writer(self, run: tenure.Run) -> Writer:
        # 2. The fencing token grows with each attempt. The ledger rejects older tokens, such as that of an agent that
        #    froze and later resumed.
        return Writer(self.name, run.idempotency_key, run.token, run.attempt)

    async def write(self, run: tenure.Run, words: list[int], digest: str) -> dict[str, object]:
        """Write the word counts to the ledger in several transactions. After a crash, the next attempt starts over."""
        # 3. A posting cannot be undone, so it must happen once. The idempotency key is the same in every attempt, and
        #    `start` returns the posting if an earlier attempt made it.
        writer = self.writer(run)
        key = run.idempotency_key
        posted = self.ledger.start(writer, key, len(words))
        if posted is None:
            for number, count in enumerate(words):
                self.ledger.count(writer, key, number, count)
            await self.take_time()
            self.ledger.seal(writer, key, digest)
            await self.take_time()
            posted = self.ledger.post(writer, key)
        self.log_event("posted", run)
        return asdict(posted)

    @contextlib.contextmanager
    def cleaning_up(self, run: tenure.Run) -> Iterator[None]:
        """Remove partial writes, including those of earlier attempts, if the run is cancelled."""
        try:
            yield
        except asyncio.CancelledError:
            self.log_event("interrupted", run, cause=run.interrupt_cause or "")
            # 4. This may be the last attempt, because a kill can also arrive before the next one starts.
            with contextlib.suppress(StaleTokenError):
                self.ledger.withdraw(self.writer(run), run.idempotency_key)
            raise

    async def beat(self, run: tenure.Run) -> str:
        """Log a heartbeat. This is a minimal job handler."""
        self.log_event("beat", run)
        return f"{self.name} at {run.due.isoformat()}"

    def document(self, run: tenure.Run) -> Path:
        """Return the document for this run. The due time, in seconds, selects the documents in rotation."""
        return self.documents[run.due_wall_ms // 1_000 % len(self.documents)]

    async def take_time(self) -> None:
        """Simulate the slow work of a real agent."""
        await asyncio.sleep(self.options.step_ms / 1000)

    def log_event(self, event: str, run: tenure.Run, **facts: object) -> None:
        """Append an event to this agent's history file, which shows what the agent did and when."""
        line = {"at_ms": round(time.time() * 1000), "agent": self.name, "event": event, "key": run.idempotency_key}
        self.history.write(json.dumps({**line, "token": run.token, "attempt": run.attempt, **facts}) + "\n")


async def lead(lease: tenure.Lease) -> None:
    """Lead until cancelled. This is a minimal leader function, which runs on one replica at a time."""
    while True:
        lease.heartbeat()
        await asyncio.sleep(1)


def digest_of(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def build_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser for the options that the example job agents share."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--name", required=True)
    parser.add_argument("--inbox", type=Path, required=True, help="directory of documents")
    parser.add_argument("--ledger", type=Path, required=True, help="the SQLite file that all replicas write to")
    parser.add_argument("--history", type=Path, required=True, help="file to log this agent's events to, as JSON lines")
    parser.add_argument("--ttl-ms", type=int, default=15_000, help="how long an agent that hangs keeps its runs")
    parser.add_argument("--grace-ms", type=int, default=1_000, help="how long an agent that died keeps its runs")
    parser.add_argument("--step-ms", type=int, default=200, help="pause before each step of a run")
    parser.add_argument("--slots", type=int, default=2, help="maximum number of concurrent runs")
    return parser


def build_agent(options: argparse.Namespace) -> tenure.Agent:
    """Return an agent with the options of `build_parser`."""
    return tenure.Agent(options.name, slots=options.slots, ttl_ms=options.ttl_ms, disconnect_grace_ms=options.grace_ms)


def main() -> None:
    options = build_parser(__doc__).parse_args()
    with options.history.open("a", buffering=1) as history:  # line-buffered, so each event is written immediately
        agent = build_agent(options)
        handlers = DigestAgent(options, history)
        agent.job("digest")(handlers.digest)
        agent.job("heartbeat")(handlers.beat)
        if election := os.environ.get("DIGEST_ELECTION"):  # `make run` sets it
            agent.leader(election, heartbeat_timeout=30)(lead)
        agent.run()  # until SIGTERM or Ctrl-C


if __name__ == "__main__":
    main()
