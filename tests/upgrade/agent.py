"""An agent that does all that agents do, and notes it in the lines of ``chaos.history``.

Run as a file, with the client of whatever release is in its path: so it uses only what the previous release has too.
It holds one lease all the time, shares another with all agents, begins and completes records, and works for the jobs.
No call of it may fail: the first that does ends it. SIGTERM: it ends what it has begun, and leaves.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any, TypeVar

import tenure

T = TypeVar("T")

# More than a change of the leader takes, on a machine that has much else to do.
CALL_S = 30.0
PAUSE_S = 0.05
CHECK_S = 0.2
PARTS = 2


class Agent:
    def __init__(self, name: str, folder: Path, started_us: int, prefix: str) -> None:
        """``started_us``: on the monotonic clock; all times count from it. ``prefix``: of the names of the jobs."""
        self._name = name
        self._started_us = started_us
        self._prefix = prefix
        self._notes = os.open(folder / f"{name}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self._number = 0
        self._over = asyncio.Event()

    async def run(self) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._over.set)
        # Only its own end may end the session: a node that is exchanged must not.
        async with tenure.connect(
            agent=self._name, ttl_ms=60_000, disconnect_grace_ms=60_000, timeout=CALL_S
        ) as client:
            session = client.session_id
            client.job(f"{self._prefix}work-*")(self._work)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(client.work(slots=10))
                tasks.create_task(self._keep(client))
                tasks.create_task(self._share(client))
                tasks.create_task(self._record(client))
                await self._over.wait()
                client.stop_work()
            assert client.session_id == session, "the session was lost"

    async def _keep(self, client: tenure.Client) -> None:
        """Hold one lease for the whole time, and keep asking the cluster whether its fencing token is current."""
        name = f"own/{self._name}"
        lease = await self._acquire(client, name)
        from_us = self._now_us()
        while not self._over.is_set():
            assert await lease.check() and lease.valid, f"{name} was lost"
            await asyncio.sleep(CHECK_S)
        await self._release(lease, name, from_us)

    async def _share(self, client: tenure.Client) -> None:
        while not self._over.is_set():
            lease = await self._acquire(client, "shared")
            from_us = self._now_us()
            await asyncio.sleep(PAUSE_S)
            await self._release(lease, "shared", from_us)

    async def _acquire(self, client: tenure.Client, name: str) -> tenure.Lease:
        lease: tenure.Lease = await self._ask(
            "acquire", f"lease/{name}", client.acquire(name, wait=CALL_S), lambda got: {"token": got.token},
            session=client.session_id,
        )  # fmt: skip
        return lease

    async def _release(self, lease: tenure.Lease, name: str, from_us: int) -> None:
        assert lease.valid, f"{name} was lost"
        about = {"subject": f"lease/{name}", "token": lease.token}
        self._note("belief", client=f"{self._name}.1", from_us=from_us, until_us=self._now_us(), **about)
        await self._ask("release", f"lease/{name}", lease.release(), token=lease.token, session=lease.session_id)

    async def _record(self, client: tenure.Client) -> None:
        number = 0
        while not self._over.is_set():
            number += 1
            key = f"{self._name}/{number}"
            subject = f"record/{key}"
            value = f"result of {key}"
            begun = await self._ask(
                "begin", subject, client.begin(key), _begun,
                session=client.session_id,
            )  # fmt: skip
            assert isinstance(begun, tenure.Attempt), begun
            await self._ask(
                "complete", subject, begun.complete(value.encode()),
                attempt=begun.number, value=value, session=client.session_id,
            )  # fmt: skip
            if number % 5 == 0:  # one that another leader may have taken
                old = f"{self._name}/{max(number - 50, 1)}"
                await self._ask("read", f"record/{old}", client.get_record(old), _seen)
            await asyncio.sleep(PAUSE_S)

    async def _work(self, run: tenure.Run) -> None:
        for part in range(PARTS):
            self._note(
                "effect", agent=f"{self._name}.0", job=run.job.removeprefix(self._prefix), due_ms=run.due_wall_ms,
                attempt=run.attempt, token=run.token, part=part, parts=PARTS, at_us=self._now_us(),
            )  # fmt: skip
            await asyncio.sleep(PAUSE_S)

    async def _ask(self, action: str, subject: str, call: Awaitable[T], tell: Any = lambda got: {}, **asked: Any) -> T:
        """Notes what is asked for, then what was answered."""
        self._number += 1
        now_us = self._now_us()
        about = {"client": f"{self._name}.1", "number": self._number, "action": action, "subject": subject, **asked}
        about |= {"node": "", "intended_us": now_us, "start_us": now_us}
        self._note("operation", **about)
        got = await call
        self._note("operation", **about, end_us=self._now_us(), outcome="done", **tell(got))
        return got

    def _note(self, kind: str, **fields: Any) -> None:
        os.write(self._notes, json.dumps({"type": kind, **fields}).encode() + b"\n")

    def _now_us(self) -> int:
        return time.monotonic_ns() // 1_000 - self._started_us


def _begun(got: tenure.BeginResult) -> dict[str, Any]:
    return {"state": "new" if isinstance(got, tenure.Attempt) else "in_progress", "attempt": getattr(got, "number", 0)}


def _seen(record: tenure.RecordInfo) -> dict[str, Any]:
    return {"state": record.state.name.lower(), "attempt": record.attempt, "value": (record.result or b"").decode()}


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    asyncio.run(Agent(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]).run())
