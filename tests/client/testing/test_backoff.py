"""The fake cluster backs off after deferrals as the real one does."""

from __future__ import annotations

import pytest
import tenure
from tenure import testing
from tenure.testing._fake.lifecycle import Attempt, decide_outcome
from tenure.v1 import job_pb2

from sidecar.core.commands import DelaySource
from tests.client.sidecar_helpers import until_ended, working
from tests.core.jobs.test_deferrals import defer, started


@pytest.mark.parametrize("source", [DelaySource.HANDLER, DelaySource.PROVIDER])
@pytest.mark.parametrize("after_ms", [0, 120, 5_000])
@pytest.mark.gate
def test_backoff_delays_match_the_core(after_ms: int, source: DelaySource) -> None:
    world = started()
    report = job_pb2.FailRunRequest(not_now=True, retry_after_ms=after_ms, delay_source=f"DELAY_SOURCE_{source.name}")
    for count in range(1, 9):
        outcome = decide_outcome(job_pb2.JobSpec(), [Attempt(report)] * count)
        assert outcome.delay_ms == 1_000 * defer(world, after_ms, source)


async def test_completing_new_step_resets_deferral_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []
    retry = testing.pretend.PretendSidecar._retry

    def retry_at_once(sidecar, each, wait_ms):
        delays.append(wait_ms)
        retry(sidecar, each, 0)

    monkeypatch.setattr(testing.pretend.PretendSidecar, "_retry", retry_at_once)

    @tenure.step
    async def draft() -> str:
        return "text"

    async def handler(run: tenure.Run) -> None:
        if run.attempt >= 4:
            await draft()
        if run.attempt < 6:
            raise tenure.NotNow(after=0.1)

    with testing.cluster() as cluster:
        async with tenure.connect(cluster.address) as client:
            await client.apply_job("ask", owner="team", runbook_url="https://wiki.test/job")
            client.job("ask")(handler)
            async with working(client, finish_timeout=0):
                await client.trigger_job("ask")
                await until_ended(client, "ask", state="succeeded")
    assert delays == [1_000, 2_000, 4_000, 1_000, 2_000]
