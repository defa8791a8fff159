"""How often the sampler looks, on a clock of the test."""

import asyncio
from unittest.mock import MagicMock, Mock

import pytest

from sidecar.server import sampler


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
    tried.check_ready()
    with pytest.raises(asyncio.CancelledError):
        await tried.run()
    assert runtime.proposer.pressure.note_lag.call_count == probes
    assert [check.call_count for check in checks] == [60, 12, 12, 2]
