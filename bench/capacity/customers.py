"""10,000 customers with ten effects and three keys a day. Every text has the size that the Python client gives it."""

from __future__ import annotations

from collections import deque
from hashlib import blake2b
from typing import Any, NamedTuple

from tenure.v1 import job_pb2

from bench.cost.node import EPOCH_MS, Node
from bench.cost.states import WHO
from bench.year.driver import DAY_MS, MONTH_MS, ROUND_MS, ROUNDS_PER_DAY, TENANT, Customer, holder_of
from sidecar.core import commands as c
from sidecar.core.jobs.runs.rows import Run
from sidecar.services.translate.trigger_keys import hash_trigger_key, trigger_record_key, words_to_store

CUSTOMERS = 10_000
EFFECTS = 10
PLACEMENT: dict[str, Any] = {"decorated": True, "key_definition": "d" * 16, "arguments": "a" * 38, "inputs": "i" * 28}
FINGERPRINT = bytes(64)
RESULT = b'{"id":"msg_0123456789abcdef01234567"}'


class Key(NamedTuple):
    written_ms: int
    record: str
    result: bytes


class Subscribers(Customer):
    """Each customer has a daily job with ten effects, and each day causes a keyed trigger and two idempotent calls."""

    DAYS = 90
    SERVES = ("daily:*", "order")

    def __init__(self, node: Node, scale: int) -> None:
        super().__init__(node, scale)
        self.users = CUSTOMERS // scale
        self.effects = 0
        self.keys_checked = 0
        self._unchecked: deque[Key] = deque()

    async def submit(self, number: int) -> None:
        if number == 0:
            await self.define("order", schedule={"manual": {}})
            for user in range(self.users):
                first_round = 1 + user * (ROUNDS_PER_DAY - 1) // self.users
                hour, minute = divmod((EPOCH_MS + first_round * ROUND_MS) % DAY_MS // 60_000, 60)
                await self.define(f"daily:cus_{user:05}", schedule={"cron": f"{minute} {hour} * * *"})
        for order in self.arrivals(CUSTOMERS, number):
            key = f"cus_{order % self.users:05}/order-{order:07}"
            record = trigger_record_key("order", hash_trigger_key(key))
            changes = {"key": record, "key_words": words_to_store(key), "payload": key.encode()}
            await self.repeat("trigger", changes, "TriggerJobOnce", name="order", key=key, payload=key.encode(), **WHO)
            self._unchecked.append(Key(self.node.clock.now_ms, record, b""))
            await self.work()
            for record in (f"charge/{key}", f"receipt/{key}"):
                await self.write("idempotent", self.sessions[0], record, RESULT, fingerprint=FINGERPRINT)
                self._unchecked.append(Key(self.node.clock.now_ms, record, RESULT))

    async def handle(self, run: Run) -> None:
        prefix = self.node.machine.idempotency_key(run)
        calls = [await self._send(run, prefix, number + 1) for number in range(0 if run.job == "order" else EFFECTS)]
        self.node.apply(c.CompleteRun(**holder_of(run), calls=tuple(calls)))

    async def _send(self, run: Run, prefix: str, number: int) -> c.Call:
        item = f"{run.job.removeprefix('daily:')}/{number}"
        key = f"{prefix}-send-email-{item}-{blake2b(item.encode(), digest_size=8).hexdigest()}"
        await self.write("effect", run.session, key, RESULT, name="send_email", detail=item, placement=PLACEMENT)
        self.effects += 1
        done = c.CallState.DONE
        return c.Call(number=number, kind=job_pb2.CALL_KIND_EFFECT, state=done, key=key, name="send_email", detail=item)

    def check_keys(self, *, everything: bool = False) -> None:
        """Look up each key whose 30th day ends before the next round is over. It must last until that end."""
        horizon_ms = self.node.clock.now_ms + 2 * ROUND_MS
        while self._unchecked and (everything or self._unchecked[0].written_ms + MONTH_MS < horizon_ms):
            key = self._unchecked.popleft()
            record = self.node.look_up(TENANT, key.record)
            assert record is not None and record.result == key.result, f"{key} was forgotten: {record}"
            assert record.expires_ms - record.ended_ms >= MONTH_MS, f"{key} expires early: {record}"
            self.keys_checked += 1

    def check_runs(self, days: int) -> None:
        """Check that no work was missed or has failed, which is how a full store rejects some of it."""
        for user in range(self.users):
            job = self.node.machine.job(TENANT, f"daily:cus_{user:05}")
            assert job is not None and job.succeeded == days, f"a job has not succeeded {days} times: {job}"
        job = self.node.machine.job(TENANT, "order")
        assert job is not None and job.succeeded == days * self.users, f"a trigger has not succeeded: {job}"
