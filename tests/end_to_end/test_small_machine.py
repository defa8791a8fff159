"""A real sidecar whose stores are all full stays within the estimate of its memory. ``-s`` shows the peaks."""

from __future__ import annotations

import itertools
import os
import queue
import re
import resource
import sys
from pathlib import Path

import grpc
import pytest
from tenure.v1 import session_pb2, session_pb2_grpc

from sidecar.cli.app import run
from sidecar.config.settings import Settings
from sidecar.core.coordination.record_rows import RECORD_OVERHEAD_BYTES
from sidecar.core.coordination.record_space import EFFECTS_PART
from sidecar.server.sizing import EMPTY_BYTES, MB, Footprint, list_limits
from tests.support.sidecars import START_S, one
from tests.support.waiting import wait_until

SETTINGS = {
    "limits_step_bytes_max": 48_000_000,
    "limits_occurrences_max": 20_000,
    "limits_job_bytes_max": 16_000_000,
    "limits_records_max": 20_000,
    "limits_record_bytes_max": 16_000_000,
    "limits_leases_max": 2_000,
    "limits_sessions_max": 200,
    "limits_requests_max": 10_000,
    "limits_waiters_max": 10_000,
}
LIMITS = Settings(**SETTINGS).limits
# The test leaves the caches empty, and has no elections.
FILLED = list_limits(LIMITS) | {"elections": 0, "checkpoint_bytes": 0}
ESTIMATE_BYTES = EMPTY_BYTES + Footprint(LIMITS.events_max, has_peers=False, effects_part=0).size_of(FILLED)
CAP_BYTES = 700 * MB  # of writable memory, which includes the unused parts of thread stacks
HOUR_MS = 3_600_000
STEP_BYTES = 4_000
BY = {"actor": "test", "reason": "fill"}


class Agent:
    """A session on its own stream, which sends operations in batches."""

    def __init__(self, channel):
        self._outbox = queue.SimpleQueue()
        self._ids = itertools.count(1)
        self._done = 0
        self._responses = session_pb2_grpc.SessionServiceStub(channel).Connect(iter(self._outbox.get, None))
        self.runs = []
        self._send(attach={"tenant": "default", "open": {"ttl_ms": HOUR_MS, "request_id": os.urandom(8).hex()}})
        try:
            next(self._responses)
        except grpc.RpcError:
            self.close()
            raise

    def close(self):
        self._outbox.put(None)

    def _send(self, **fields):
        self._outbox.put(session_pb2.ConnectRequest(**fields))

    def receive(self):
        response = next(self._responses)
        self.runs += [each.run_assigned.run for each in response.pushes if each.HasField("run_assigned")]
        return response.results

    def start(self, kind, bodies):
        sent = {next(self._ids): body for body in bodies}
        operations = [{"id": number, "timeout_ms": HOUR_MS, kind: body} for number, body in sent.items()]
        self._send(operations=operations, acknowledged_id=self._done)
        return sent

    def call(self, kind, bodies, full=""):
        """Return the bodies that were accepted. The others must be rejected with the reason ``full``."""
        accepted = []
        while bodies:
            sent = self.start(kind, bodies)
            self._done = max(sent)
            bodies = []
            while sent:
                for result in self.receive():
                    body = sent.pop(result.id)
                    if not result.HasField("error"):
                        accepted.append(body)
                    elif result.error.detail.reason == "OVERLOADED":
                        bodies.append(body)
                    else:
                        assert result.error.detail.reason == full, result.error
        return accepted

    def fill(self, kind, make, full, batch=200, then=lambda accepted: None):
        """Send ``make(0)``, ``make(1)`` and so on until the store is full. Return the number that it accepted."""
        numbers = itertools.count()
        count = 0
        while accepted := self.call(kind, [make(next(numbers)) for _ in range(batch)], full):
            count += len(accepted)
            then(accepted)
        return count


def define(numbers, payload=b""):
    spec = {"owner": "team", "runbook_url": "https://wiki.example/a", "schedule": {"manual": {}}, "payload": payload}
    return {"jobs": [{"tenant": "default", "name": f"job-{number}", "spec": spec} for number in numbers], **BY}


def fill_jobs(agent):
    hundreds = agent.fill("apply_jobs", lambda n: define(range(n * 100, n * 100 + 100)), "JOBS_FULL", batch=2)
    assert hundreds * 100 == LIMITS.jobs_max

    def trigger(number):
        return {"name": f"job-{number % LIMITS.jobs_max}", "payload": os.urandom(200), **BY}

    assert agent.fill("trigger_job", trigger, "OCCURRENCES_FULL") == LIMITS.occurrences_max
    assert agent.fill("apply_jobs", lambda n: define([n], os.urandom(20_000)), "JOBS_FULL", batch=20)


def fill_steps(agent):
    jobs = [f"job-{number}" for number in range(5)]  # Each job gets three quarters of the space that is left.
    agent.call("serve_jobs", [{"jobs": jobs, "slots": len(jobs)}])
    while len(agent.runs) < len(jobs):
        agent.receive()

    count = 0
    for held in agent.runs:
        step = {"run_id": held.run_id, "token": held.token, "name": "ask", "result": os.urandom(STEP_BYTES)}
        count += agent.fill("save_step", lambda n, step=step: step | {"key": f"step-{n}"}, "STEPS_FULL", batch=100)
    assert count * STEP_BYTES > 0.9 * LIMITS.step_bytes_max


def fill_records(agent):
    result = os.urandom(LIMITS.record_bytes_max // LIMITS.records_max - RECORD_OVERHEAD_BYTES - 20)

    def complete(begun):
        agent.call("complete_record", [each | {"attempt": 1, "result": result} for each in begun])

    count = agent.fill("begin_record", lambda n: {"key": f"order-{n}"}, "RECORDS_FULL", then=complete)
    assert count == LIMITS.records_max - LIMITS.records_max // EFFECTS_PART


def fill_leases(agent, others):
    """Hold every lease, and queue the other agents until the queues are full."""
    count = agent.fill("acquire_lease", lambda n: {"name": f"lease-{n}", "metadata": "m" * 1_000}, "LEASES_FULL")
    assert count == LIMITS.leases_max
    waits = [{"name": f"lease-{number}", "wait_ms": HOUR_MS} for number in range(200)]
    for other in others:
        other.start("acquire_lease", waits)
        (last,) = other.start("acquire_lease", [{"name": "lease-200", "wait_ms": 0}])
        reasons = {}
        while last not in reasons:
            reasons |= {each.id: each.error.detail.reason for each in other.receive()}
        if "WAITERS_FULL" in reasons.values():
            return
    pytest.fail(f"the queues did not fill: {set(reasons.values())}")


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit and /proc")
def test_full_stores_fit_through_snapshot_backup_and_restart(tmp_path):
    node = one(tmp_path, **SETTINGS)
    agents = []

    def start():
        node.start()
        resource.prlimit(node.process.pid, resource.RLIMIT_DATA, (CAP_BYTES, CAP_BYTES))
        wait_until(lambda: node.process.poll() is not None or node.get("readyz")[0] == 200, START_S)

    def check_peak(stage):
        peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) * 1024
        print(f"peak after {stage}: {peak // MB} MB")
        assert peak < ESTIMATE_BYTES

    def save(name):
        for command in (["cluster", "snapshot"], ["backup", "save", str(tmp_path / name)]):
            assert run([*command, "--address", node.address, "--timeout", "60s"]) == 0
            check_peak(" ".join(command[:2]))
        stores = LIMITS.job_bytes_max + LIMITS.record_bytes_max + LIMITS.step_bytes_max
        assert (tmp_path / name).stat().st_size > 0.9 * stores  # The limits also count an overhead for each row.

    try:
        start()
        with grpc.insecure_channel(node.address) as channel:
            agents.extend(Agent(channel) for _ in range(LIMITS.sessions_max))
            with pytest.raises(grpc.RpcError, match="sessions_max"):
                Agent(channel)
            for fill in (fill_jobs, fill_steps, fill_records, lambda agent: fill_leases(agent, agents[1:])):
                fill(agents[0])
                check_peak("filling a store")
            save("before.backup")
            node.kill()
        start()
        check_peak("the restart")
        save("after.backup")
    finally:
        node.kill()
        for agent in agents:
            agent.close()
