"""The ``poller`` section of a scenario: the suite's view of the replicas, and the arrival of their messages."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from chaos.history import POLLER, PollerStep, Writer
from chaos.live.election.replicas import read_settled_lease
from chaos.live.poller import replica

INTERVAL_S = 0.1


class PollerPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ttl_ms: Annotated[int, msgspec.Meta(ge=1_000, le=600_000)] = 3_000
    messages: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 1_000


class Pollers:
    """One replica beside each sidecar.

    Each fault has an equal share of the messages, so that they last to the end on any machine. Half of a share arrives
    in a burst before its fault, and the rest one by one from then on.

    Every second burst starts with a marked message, at which the leader lingers between its two calls. The other faults
    hit it at any point.
    """

    lease = POLLER

    def __init__(
        self, plan: PollerPlan, addresses: Mapping[str, str], inbox: Path, history: Writer, started_us: int
    ) -> None:
        self._plan = plan
        self._addresses = addresses
        self._inbox = inbox.absolute()
        self._history = history
        self._started_us = started_us
        self._arrived = 0
        self._share_end = 0
        self._before_burst = 0
        self._read_bytes: dict[Path, int] = {}
        self._latest = PollerStep(client="", at_us=0, action="fetched", message=0)  # of the newest leader
        self._triggered: set[int] = set()
        self._ran: set[int] = set()
        self._send(1)  # The first leader finds a message, perhaps before its job is defined.

    def command(self, name: str, node: str, history: Path) -> list[str]:
        self._read_bytes[history] = 0
        settings = replica.Settings(
            name=name,
            ttl_ms=self._plan.ttl_ms,
            inbox=str(self._inbox),
            history=str(history.absolute()),
            started_us=self._started_us,
        )
        return [sys.executable, "-m", replica.__name__, msgspec.json.encode(settings).decode()]

    # ---- messages

    def send_burst(self, faults_left: int) -> None:
        share = (self._plan.messages - self._arrived) // (faults_left + 1)
        self._before_burst = self._arrived
        self._share_end = self._arrived + share
        self._send(share // 2 if faults_left else share, is_marked=faults_left % 2 == 1)

    async def send_steadily(self) -> None:
        while self._arrived < self._share_end:
            await asyncio.sleep(INTERVAL_S)
            self._send(1)

    def _send(self, count: int, *, is_marked: bool = False) -> None:
        with self._inbox.open("ab") as file:
            file.write(bytes(is_marked and place == 0 for place in range(count)))
        self._arrived += count
        self._history.write(
            PollerStep(client="", at_us=self._history.now_us(), action="arrived", message=self._arrived)
        )

    # ---- progress

    @property
    def leader(self) -> str:
        return self._follow().client

    async def are_settled(self) -> bool:
        lease = await read_settled_lease(self._addresses.values(), POLLER)
        return lease is not None and [each.token for each in lease.holders] == [self._follow().token]

    def has_reached_burst(self) -> bool:
        return self._follow().message >= min(self._before_burst + 1, self._arrived)

    def have_finished(self) -> bool:
        latest = self._follow()
        return latest.action == "fetched" and latest.message >= self._plan.messages and self._triggered <= self._ran

    def _follow(self) -> PollerStep:
        """Read the replicas' new records, and return the last one of the newest leader."""
        for path in filter(Path.exists, self._read_bytes):
            with path.open("rb") as file:
                file.seek(self._read_bytes[path])
                *lines, unfinished = file.read().split(b"\n")
                self._read_bytes[path] = file.tell() - len(unfinished)
            for line in lines:
                self._note(msgspec.json.decode(line, type=PollerStep))
        return self._latest

    def _note(self, step: PollerStep) -> None:
        if step.action == "triggered":
            self._triggered.add(step.occurrence)
        if step.action == "ran":
            self._ran.add(step.occurrence)
        elif step.token >= self._latest.token:
            self._latest = step
