"""Simulate many relays and their agents in one process.

    python -m bench.fleet_simulator FILE RELAYS AGENTS PERIOD_MS

Each simulated relay runs the real relay code and has its own TLS connection. Only the socket between agent and relay is
omitted. Settings come from the environment. The agents append their events to FILE.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
import uuid
from pathlib import Path
from typing import Any, TextIO, cast

import grpc
import uvloop
from tenure.v1 import session_pb2
from tenure.v1.session_pb2 import ConnectRequest, ConnectResponse

from sidecar.config.loading import load
from sidecar.relay.identity import Identity
from sidecar.relay.stream import RelayedStream
from sidecar.relay.voters import Voters
from sidecar.services.calls.rejection import ApiError

TTL_MS = 15_000
OPERATION_MS = 60_000
RETRY_S = 0.5
SERVING = "serving"
STARTED = "started"
CONFIRMED = "confirmed"
LOST = "lost"


def note(notes: TextIO, what: str, who: str, milliseconds: float = 0.0) -> None:
    notes.write(f"{what} {who} {milliseconds:.1f}\n")


class Agent:
    """A simulated agent that serves every job, one run at a time. Its relay also uses it as the gRPC call context."""

    def __init__(self, notes: TextIO, period_s: float) -> None:
        self.serving = asyncio.Event()
        self._notes = notes
        self._period_s = period_s
        self._name = uuid.uuid4().hex
        self._outgoing: asyncio.Queue[ConnectRequest] = asyncio.Queue()
        self._numbers = itertools.count(1)
        self._operations: dict[int, session_pb2.Operation] = {}
        self._sent_s: dict[int, float] = {}
        self._runs: set[str] = set()
        self._confirmed_s = 0.0

    async def run(self, voters: Voters) -> None:
        opening = session_pb2.OpenSessionRequest(ttl_ms=TTL_MS, request_id=self._name)
        for generation in itertools.count(1):
            first = ConnectRequest(attach=session_pb2.Attach(tenant="default", open=opening, generation=generation))
            stream = RelayedStream(voters, cast(Any, self), first, asyncio.Event())
            self._confirmed_s = time.monotonic()
            try:
                await stream.run()
            except (ApiError, grpc.aio.AioRpcError):
                await asyncio.sleep(RETRY_S)
            if stream.session:
                self.serving.set()
                note(self._notes, LOST, self._name)
                return

    def invocation_metadata(self) -> None:
        """Return no metadata, because the agent has no access token."""

    async def read(self) -> bytes:
        return (await self._outgoing.get()).SerializeToString()

    async def write(self, data: bytes) -> None:
        response = ConnectResponse.FromString(data)
        now_s = time.monotonic()
        later = asyncio.get_running_loop().call_later
        if response.HasField("attached"):
            self._send_operation(serve_jobs={"jobs": ["*"], "slots": 1})
            later(self._period_s * random.random(), self._keep_alive, 1)
        for ack in response.keep_alive_acks:
            # No keepalive was confirmed for a whole TTL, so a real client would have considered its session lost.
            if now_s - self._confirmed_s > TTL_MS / 1000:
                note(self._notes, LOST, self._name)
            note(self._notes, CONFIRMED, self._name, (now_s - self._sent_s[ack.id]) * 1000)
            self._confirmed_s = max(self._confirmed_s, self._sent_s[ack.id])
        for result in response.results:
            if result.error.detail.retry_delay_ms or result.error.detail.reason == "OUTCOME_UNKNOWN":
                later(RETRY_S, self._outgoing.put_nowait, ConnectRequest(operations=[self._operations[result.id]]))
            elif result.HasField("serve_jobs"):
                note(self._notes, SERVING, self._name)
                self.serving.set()
        for run in (push.run_assigned.run for push in response.pushes if push.HasField("run_assigned")):
            if run.run_id not in self._runs:
                self._runs.add(run.run_id)
                note(self._notes, STARTED, run.job, time.time() * 1000 - run.due_wall_ms)
                self._send_operation(complete_run={"run_id": run.run_id, "token": run.token})

    def _send_operation(self, **body: Any) -> None:
        operation = session_pb2.Operation(id=next(self._numbers), timeout_ms=OPERATION_MS, **body)
        self._operations[operation.id] = operation
        self._outgoing.put_nowait(ConnectRequest(operations=[operation]))

    def _keep_alive(self, number: int) -> None:
        self._sent_s[number] = time.monotonic()
        self._outgoing.put_nowait(ConnectRequest(keep_alive=session_pb2.KeepAlive(id=number)))
        asyncio.get_running_loop().call_later(self._period_s, self._keep_alive, number + 1)


async def simulate(notes: TextIO, relays: int, agents_each: int, period_ms: int) -> None:
    settings = load().settings
    identity = Identity(settings)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(relays):
            voters = Voters(settings.join, identity, lambda _: None)
            tasks.create_task(voters.run())
            agents = [Agent(notes, period_ms / 1000) for _ in range(agents_each)]
            for agent in agents:
                tasks.create_task(agent.run(voters))
            await agents[0].serving.wait()


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a", buffering=1) as file:
        uvloop.run(simulate(file, *map(int, sys.argv[2:])))
