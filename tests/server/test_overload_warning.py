"""An overload in the status of a real sidecar."""

from __future__ import annotations

import itertools
from unittest.mock import Mock

import pytest
from tenure.v1 import cluster_pb2

from sidecar.observability.overload import PERIODS, Source
from sidecar.server.sampler import Sampler
from tests.services.api import DEADLINE_S, acquire, agent, open_session
from tests.services.cluster import running_cluster


@pytest.mark.parametrize("sign", ["calls wait up to 2.0 s", "it has no idle CPU time"])
@pytest.mark.parametrize("caller", ["agent mailer on web-1", "AcquireLease in tenant default, from"])
async def test_status_names_the_busiest_caller_while_overloaded(tmp_path, sign, caller):
    async with (
        running_cluster(tmp_path) as cluster,
        agent(cluster.stubs(), info={"agent": "mailer", "host": "web-1"}) as one,
    ):
        stubs = cluster.stubs()
        runtime = cluster[0].runtime
        session = await open_session(stubs)
        sampler = Sampler(runtime, Mock(), Mock(), Mock())
        numbers = itertools.count(1)

        async def run_periods(count, *, is_overloaded):
            for number in itertools.islice(numbers, count):
                await (one.acquire(number, "a") if "mailer" in caller else acquire(stubs, session, "b"))
                runtime.overload.note_call(Source("other", "quiet"), 0.0, 2.0 * (is_overloaded and "wait" in sign))
                sampler.check_overload(busy_s=1_000.0 * number * (is_overloaded and "idle" in sign))
            status = await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)
            return [each for each in status.warnings if "overloaded" in each]

        assert await run_periods(PERIODS, is_overloaded=False) == []
        runtime.overload.note_call(Source("default", "", "ApplyJobs", "a finished deploy"), 60.0, 0.0)
        assert await run_periods(PERIODS // 2, is_overloaded=True) == [], "a short burst"
        (warning,) = await run_periods(1, is_overloaded=True)
        assert f"n1 is overloaded: {sign}" in warning and caller in warning
        assert warning in runtime.vitals_now().warnings
        assert await run_periods(PERIODS // 2, is_overloaded=False) == []
