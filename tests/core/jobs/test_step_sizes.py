"""How many agent loops the default limits hold, and what their results cost in memory."""

import tracemalloc
from hashlib import blake2b

import msgspec
import pytest

from sidecar.consensus.log_store import LOADED_BYTES_MAX
from sidecar.core import commands as c
from sidecar.core.kernel.defaults import latest_defaults
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from tests.core.job_world import WHO
from tests.core.jobs.test_step_space import SPEC, holder

# Measured with pydantic-ai, whose stored responses are the largest of the supported frameworks: a model's response with
# 3 kB of text and a tool call, and a tool's result of 2 kB. Each has its size and the length of its key and texts.
TURN = [(4_351, 126), (2_002, 192)]
LOOP = TURN * 30


class Loops:
    """One job, whose occurrences stay unfinished."""

    def __init__(self):
        self.machine = Machine(latest_defaults(c.Limits))
        self.now_ms = 1
        self.do(c.SetLevel(level=LEVEL, release="x", **WHO))
        spec = msgspec.structs.replace(SPEC, concurrent_max=1_000)
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name="support", spec=spec),), actor="ann"))

    def do(self, command):
        result, _ = self.machine.apply(c.Stamp(self.now_ms, self.now_ms), c.Request(command=command))
        assert not isinstance(result, Rejected), result
        return result

    def add(self, result_of):
        self.now_ms += 1
        session = self.do(c.OpenSession(tenant="t", suffix="x", ttl_ms=60_000)).session
        self.do(c.TriggerJob(tenant="t", name="support", **WHO))
        run = self.machine.run(self.do(c.ClaimRun(tenant="t", session=session, jobs=("support",))).run)
        for number, (size, texts) in enumerate(LOOP):
            key = f"{number:064}"
            detail = "d" * (texts - 71)
            self.do(c.SaveStep(**holder(run), key=key, name="support", detail=detail, result=result_of(size)))
        return run


@pytest.mark.gate
def test_defaults_hold_a_thousand_unfinished_loops():
    loops = Loops()
    results = {size: bytes(size) for size, _ in TURN}
    runs = [loops.add(results.get) for _ in range(1_000)]
    assert {len(loops.machine.steps_of(run)) for run in runs} == {len(LOOP)}
    assert loops.machine.counts()["step_bytes"] > 210_000_000


@pytest.mark.gate
def test_results_cost_at_most_half_again_in_memory():
    loops = Loops()
    count = 40
    tracemalloc.start()
    try:
        for _ in range(count):
            loops.add(bytes)
        pieces = loops.machine.capture().encode()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert pieces
    log_share = LOADED_BYTES_MAX * count // 1_000  # the factor is documented for 1,000 loops
    assert used + log_share <= 1.5 * count * sum(size for size, _ in LOOP)


def test_shared_results_leave_the_snapshot_unchanged():
    loops = Loops()
    for result_of in (bytes, lambda size: b"0" * size, lambda size: b"r" * (size % 2 * 1_024), lambda _: b""):
        for _ in range(5):
            loops.add(result_of)
    payload = b"".join(loops.machine.capture().encode())
    copy = Machine()
    copy.restore(payload)
    assert blake2b(payload, digest_size=32).hexdigest() == loops.machine.digest() == copy.digest()
