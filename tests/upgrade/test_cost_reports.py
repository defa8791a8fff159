"""Today's client reports costs in the background, also to the sidecars of earlier releases."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest
import tenure

from chaos.sim import releases
from tests.support.waiting import eventually
from tests.upgrade.cluster import STOP_S
from tests.upgrade.test_mixed_clients import fleet_of

pytestmark = pytest.mark.process


@pytest.mark.parametrize(("release", "tokens"), [("0.1.0", 0), ("0.2.0", 30)])
async def test_a_run_with_a_cost_in_doubt_succeeds(
    release: str, tokens: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Release 0.1.0 rejects every report and keeps no costs. Release 0.2.0 takes the total without the doubt."""
    caplog.set_level(logging.INFO, "tenure")

    async def handler(run: tenure.Run) -> None:
        run.spend(tokens=10)
        async with run.reserve(tokens=20):
            pass
        if tokens:
            await eventually(lambda: run._account._reported.tokens == tokens, STOP_S)
        else:
            await eventually(lambda: "the cost report of run" in caplog.text, STOP_S)

    async with fleet_of(releases.get(release), tmp_path) as fleet:
        client = fleet.client
        await client.apply_job("paid", owner="ann", runbook_url="https://example.org/paid", schedule="manual")
        client.job("paid")(handler)
        working = asyncio.create_task(client.work())
        await client.trigger("paid", reason="test")

        async def has_succeeded() -> bool:
            return [each.state for each in (await client.get_job("paid")).recent] == ["succeeded"]

        await eventually(has_succeeded, STOP_S)
        job = await client.get_job("paid")
        client.stop_work()
        await working
    assert (job.recent[0].attempt, job.cost.tokens) == (1, tokens)
