"""Today's client reports costs in the background, also to the sidecars of earlier releases."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest
import tenure
from tenure._api.run import state_of

from chaos.sim import releases
from tests.support.waiting import eventually
from tests.upgrade.cluster import STOP_S
from tests.upgrade.fleet import JOB, fleet_of

pytestmark = pytest.mark.process


@pytest.mark.parametrize(("release", "tokens"), [("0.1.0", 0), ("0.2.0", 30)])
async def test_run_with_unconfirmed_cost_succeeds(
    release: str, tokens: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Release 0.1.0 rejects every report and keeps no costs. Release 0.2.0 takes the total without the doubt."""
    caplog.set_level(logging.INFO, "tenure")

    async def handler(run: tenure.Run) -> None:
        run.spend(tokens=10)
        async with run.reserve(tokens=20):
            pass
        if tokens:
            await eventually(lambda: state_of(run).account._reported.tokens == tokens, STOP_S)
        else:
            await eventually(lambda: "the cost report of run" in caplog.text, STOP_S)

    async with fleet_of(releases.get(release), tmp_path) as fleet:
        fleet.client.job(JOB)(handler)
        await fleet.trigger()
        working = asyncio.create_task(fleet.client.work())
        occurrence = await fleet.outcome("succeeded")
        fleet.client.stop_work()
        await working
    assert (occurrence.attempt, occurrence.cost.tokens) == (1, tokens)
