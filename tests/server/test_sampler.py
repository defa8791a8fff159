"""How often the sampler looks, on a clock of the test."""

import asyncio
import itertools
from unittest.mock import MagicMock, Mock

import pytest

from sidecar.consensus import node
from sidecar.server import sampler
from sidecar.server.assembly import Assembly
from sidecar.services.runtime import Runtime


@pytest.mark.gate
@pytest.mark.parametrize(
    ("why", "probes"), [("rest", 121), ("waiting", 600), ("changes", 600), ("not ready", 600), ("late", 600)]
)
async def test_idle_node_samples_loop_lag_less_often_but_runs_all_checks(monkeypatch, why, probes):
    now_s = 0.0
    runtime = MagicMock()
    runtime.clock.monotonic_s = lambda: now_s
    runtime.ready = lambda: "no leader is known" if why == "not ready" else ""
    runtime.proposer.in_flight = int(why == "waiting")
    runtime.proposer.machine.revision = 0
    runtime.settings.metrics_jobs_max = 1

    async def sleep(seconds):
        nonlocal now_s
        if now_s > 59.99:
            raise asyncio.CancelledError
        now_s += seconds + 0.03 * (why == "late")
        runtime.proposer.machine.revision += why == "changes"

    loop = Mock(time=lambda: now_s)
    monkeypatch.setattr(sampler, "asyncio", Mock(sleep=sleep, get_running_loop=lambda: loop))
    tried = sampler.Sampler(runtime, Mock(), Mock(), Mock())
    checks = tried.check_disk, tried.check_skew, tried.check_rules, tried.check_certificates = [Mock() for _ in "1234"]
    tried.check_overload = Mock()
    tried.check_ready()
    with pytest.raises(asyncio.CancelledError):
        await tried.run()
    assert runtime.proposer.pressure.note_lag.call_count == probes
    assert [check.call_count for check in checks] == [60, 12, 12, 2]
    assert tried.check_overload.call_count == 60


@pytest.mark.parametrize("cause", ["hung write", "slow write", "stalled loop", "late schedules"])
def test_growing_duration_is_no_change_of_readiness(monkeypatch, cause):
    monkeypatch.setattr(node, "is_slow", lambda *_: True)
    part = Mock(_writes_since_s=0, describe_difference=str, other_clusters=Mock(second_cluster=""))
    part._raft.damage = ""
    part._describe_wait = str
    part.node.keeper.waited_s = float
    part._raft.settings.election_max_s = part.loop.last_cycle_s = part.settings.schedule_lag_max_ms = 1
    part.clock.monotonic_s = part.scheduler.lag_ms = growing = itertools.count(5_000, 5_000).__next__
    changes = []
    runtime = MagicMock(on_ready_change=[changes.append], settings=Mock(metrics_jobs_max=1))
    runtime.ready = {
        "hung write": lambda: node.Node._reason_not_ready(part, growing()),
        "slow write": lambda: node.Node._describe_slow_write(part, growing()),
        "stalled loop": lambda: Assembly._describe_stall(part),
        "late schedules": lambda: Runtime._check_schedule_lag(part),
    }[cause]
    tried = sampler.Sampler(runtime, Mock(), Mock(), Mock())
    tried.check_ready()
    tried.check_ready()
    assert len(changes) == 1 and changes[0] != runtime.ready()
