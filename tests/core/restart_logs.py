"""The situations in which release 0.5.0 is faulty, and the logs that it has written in them.

To record them, run this file with a checkout of 0.5.0 as ``PYTHONPATH``. Each scenario has a snapshot, the log after
it, and the digests that 0.5.0 reaches when it restarts from these two. The recording never changes.
"""

from __future__ import annotations

import lzma
from pathlib import Path

import msgspec

from sidecar.core import commands as c
from sidecar.core.jobs.specification import JobSpec, Mode, Overlap, Retry, Schedule, ScheduleKind
from sidecar.core.kernel.field_bounds import TTL_MAX_MS
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO
from tests.core.scenarios import DIGEST_DIGITS, Entry, Scenario, restore

FILE = Path(__file__).parent / "testdata" / "restarts_0_5.bin"
HOUR_MS = 3_600_000
HOURLY = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=HOUR_MS)
DAILY_IN_BERLIN = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS, zone="Europe/Berlin")
RECORDS = 10


class Node:
    """A machine with its last snapshot and the log after it."""

    def __init__(self, level=LEVEL):
        self.machine = Machine()
        self.now_ms = 1_000
        self.take_snapshot()
        self.upgrade(level)

    def do(self, command):
        stamp = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms)
        request = c.Request(command=command)
        self.log.append((stamp, request))
        result, _ = self.machine.apply(stamp, request)
        assert not isinstance(result, Rejected), result
        return result

    def take_snapshot(self):
        self.snapshot = b"".join(self.machine.capture().encode())
        self.log = []

    def restart(self):
        self.machine = restore(self.snapshot)
        for entry in self.log:
            self.machine.apply(*entry)

    def tick(self):
        self.now_ms += 100
        self.do(c.Tick())

    def upgrade(self, level=LEVEL):
        self.do(c.SetLevel(level=level, release=RELEASES[level], actor="ann"))

    def define(self, name="j", tenant="t", schedule=HOURLY, **options):
        spec = JobSpec(owner="a", runbook_url="https://a.example", schedule=schedule, **options)
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant=tenant, name=name, spec=spec),), actor="ann"))

    def open(self, tenant="t"):
        return self.do(c.OpenSession(tenant=tenant, suffix="x", ttl_ms=TTL_MAX_MS, connection="c", node="n1")).session

    def serve(self, tenant="t"):
        self.do(c.ServeJobs(tenant=tenant, session=self.open(tenant), jobs=("*",), slots=9, plain_keys=True))

    def trigger(self, name="j", tenant="t"):
        return self.do(c.TriggerJob(tenant=tenant, name=name, payload=b"x", **WHO))

    def backfill(self, hour):
        self.now_ms += 100
        due_ms = (EPOCH_MS - DAY_MS + hour * HOUR_MS,)
        self.do(c.BackfillJob(tenant="t", name="j", revision=self.machine.job("t", "j").revision, due_ms=due_ms, **WHO))

    def switch(self, mode):
        result = self.do(c.SetSwitch(mode=mode, tenant="t", job="j", **WHO))
        for _ in range(3):  # until the sweeps have finished
            self.tick()
        return result.switch

    def holder(self):
        (run,) = self.machine.runs("t", "j", 0, 9)
        return {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}

    def write(self, prefix="record"):
        """Complete records in a new session. Its id has the revision, so a replay that has diverged loses them."""
        session = self.open()
        for number in range(RECORDS):
            about = {"tenant": "t", "key": f"{prefix}-{number}", "session": session}
            self.do(c.BeginRecord(**about))
            self.do(c.CompleteRecord(**about, attempt=1))


def pause_with_retry(node):
    node.define(retry=Retry(attempts_max=3, initial_ms=0))
    node.serve()
    for _ in range(260):
        node.trigger()
    node.switch(c.SwitchMode.PAUSE)
    node.do(c.FailRun(**node.holder(), error="no", retryable=True))


def mixed_history(node):
    """Let a success end first, but make a failure the table's first row."""
    node.define(history_count=9)
    node.serve()
    for hour in range(0, 24, 2):
        node.backfill(hour)
        holder = node.holder()
        node.do(c.FailRun(**holder, error="no", retryable=False) if hour in (2, 12) else c.CompleteRun(**holder))


def shorten_history(node):
    node.define(history_count=1)
    node.backfill(3)


def change_zone_rules(node, schedule=DAILY_IN_BERLIN):
    node.define(schedule=schedule)
    settled_ms = node.machine.job("t", "j").settled_ms
    times = {"settled_ms": settled_ms, "through_ms": settled_ms, "next_due_ms": EPOCH_MS + DAY_MS}
    node.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", revision=1, **times),)))
    node.do(c.SetTzdata(version="2099a"))


def pause_while_assigning(node):
    """Pause a failing job while the start rate holds it back, with a shadow job behind it."""
    node.do(c.SetLimits(limits=c.Limits(starts_per_second_max=1)))
    node.define(pause_after_failures=1, overlap=Overlap.ALLOW, concurrent_max=3, priority=1)
    node.define("shadow", mode=Mode.SHADOW)
    first, *_ = [node.trigger(name) for name in ("j", "j", "j", "shadow")]
    key = node.machine.idempotency_key(node.machine.occurrence("t", "j", first.due_ms, first.sequence))
    about = {"tenant": "t", "key": key, "session": node.open()}
    node.do(c.BeginRecord(**about))
    node.do(c.FailRecord(**about, attempt=1, retryable=False))
    node.serve()


def drain(node):
    node.switch(c.SwitchMode.DRAIN)


def drain_and_clear(node):
    node.do(c.ClearSwitch(tenant="t", switch=node.switch(c.SwitchMode.DRAIN), **WHO))


def write_and_restart(node):
    node.write("earlier")
    node.restart()


def delete(node):
    node.now_ms += 1
    node.do(c.DeleteJob(tenant="t", name="j", **WHO))


SITUATIONS = {
    "snapshot before the drain": (pause_with_retry, Node.take_snapshot, Node.tick, drain),
    "snapshot right before the drain": (pause_with_retry, Node.take_snapshot, drain),
    "snapshot during the drain": (pause_with_retry, drain, Node.take_snapshot, Node.tick),
    "restarted during the drain": (pause_with_retry, drain, Node.take_snapshot, Node.tick, write_and_restart),
    "snapshot after the drain": (pause_with_retry, drain_and_clear, Node.take_snapshot),
    "drain at level 4": (pause_with_retry, drain, Node.take_snapshot, Node.tick),
    "snapshot before the history": (mixed_history, shorten_history),
    "snapshot of the history": (mixed_history, Node.take_snapshot, shorten_history),
    "restarted with the history": (mixed_history, Node.take_snapshot, Node.restart, shorten_history),
    "snapshot before the pause": (pause_while_assigning,),
    "snapshot after the pause": (pause_while_assigning, Node.take_snapshot),
    "new zone rules": (change_zone_rules, delete),
}


def play(name: str, level: int) -> Node:
    node = Node(level)
    for step in SITUATIONS[name]:
        step(node)
    node.write()
    return node


def read_logs() -> dict[str, Scenario]:
    return {each.name: each for each in msgspec.msgpack.decode(lzma.decompress(FILE.read_bytes()), type=list[Scenario])}


def main() -> None:
    assert RELEASES[LEVEL] == "0.5.0"
    scenarios = []
    for name in SITUATIONS:
        node = play(name, level=4 if name.endswith("level 4") else 5)
        machine = restore(node.snapshot)
        entries = []
        for stamp, request in node.log:
            machine.apply(stamp, request)
            entries.append(Entry(stamp, request, machine.digest()[:DIGEST_DIGITS]))
        scenarios.append(Scenario(name, node.snapshot, entries))
    FILE.write_bytes(lzma.compress(msgspec.msgpack.encode(scenarios)))


if __name__ == "__main__":
    main()
