"""Clients of different releases alternate at one occurrence, and no effect or step happens twice."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from chaos.sim import releases
from tests.upgrade.cluster import NOW, cluster
from tests.upgrade.fleet import BLOCKER, JOB, RESULTS, fleet_of, start, start_worker
from tests.upgrade.test_replay import trigger_all

pytestmark = pytest.mark.process


async def test_current_client_keeps_idempotency_key_from_release_0_1(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger()
        first = await old.report()
        new = await fleet.worker(NOW)
        await old.kill()
        assert await new.report() == first | {"attempt": 2}


@pytest.mark.parametrize("newer", ["0.2.0", "today"])
async def test_release_0_1_worker_keeps_idempotency_key_from_newer_client(newer: str, tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger(BLOCKER)
        assert (await old.report())["job"] == BLOCKER
        new = await fleet.worker(NOW if newer == "today" else releases.get(newer))
        await fleet.trigger()
        first = await new.report()
        await new.kill()
        assert await old.do("return") == first | {"attempt": 2}


async def test_occurrence_is_held_if_only_incompatible_workers_remain(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        new = await fleet.worker(NOW)
        await fleet.trigger()
        first = await new.report()
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger(BLOCKER)
        assert (await old.report())["job"] == BLOCKER
        old.send("return")
        await fleet.apply(JOB, starting_deadline=1)
        await new.kill()
        held = await fleet.outcome("unknown")
        assert (held.reason, held.attempt) == ("key_format", first["attempt"])


@pytest.mark.parametrize("release", ["0.2.0", "0.9.0"])
async def test_decorator_replays_keyed_run_once_effect(release: str, tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        one = await fleet.worker(releases.get(release))
        await fleet.trigger()
        first = await one.report()
        two = await fleet.worker(NOW)
        for name, result in RESULTS.items():
            assert await one.do(f"keyed_once {name}") == {"result": result, "calls": 1}
        await one.kill()
        assert await two.report() == first | {"attempt": 2}
        for name, result in RESULTS.items():
            assert await two.do(f"keyed {name}") == {"result": result, "calls": 0}
        two.send("return")
        await fleet.outcome("succeeded")


async def test_steps_stored_on_release_0_2_survive_the_upgrade(tmp_path: Path) -> None:
    """That sidecar has no step store, so a client of 0.9.0 stores steps as records."""
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        await start(nodes, releases.get("0.2.0"))
        await trigger_all(nodes, (JOB,))
        for client, calls in ((releases.get("0.9.0"), 1), (NOW, 0)):
            worker = await start_worker(stack, nodes.address("n1"), client)
            await worker.report()
            for name, result in RESULTS.items():
                assert await worker.do(f"step {name}") == {"result": result, "calls": calls}
            await worker.kill()
            if calls:
                await nodes.stop("n1")
                await start(nodes, NOW)
