"""Kill switches against real sidecars."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import tenure
from tenure._api.client import state_of

from tests.client.program import EACH_SECOND
from tests.client.sidecar_helpers import MANUAL, until_ended, until_served, working
from tests.support import sidecars
from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_fleet_kill_stops_work_but_lets_open_records_finish(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client, tenure.connect(sidecar.address) as operator:
        runs: list[tenure.Run] = []
        ended: list[str] = []

        @client.job("digest", **MANUAL)
        async def handler(run: tenure.Run) -> None:
            runs.append(run)
            try:
                await asyncio.Event().wait()
            finally:
                ended.append(f"run {run.interrupt_cause}")

        @client.job("tick", **EACH_SECOND)
        async def tick(run: tenure.Run) -> None: ...

        async def leased() -> None:
            async with client.lease("held"):
                await asyncio.Event().wait()

        async def guarded() -> None:
            async with client.guard():
                await asyncio.Event().wait()

        async with working(client, slots=3):
            await until_served(client, "digest")
            await client.trigger_job("digest")
            await eventually(lambda: runs)
            attempt = await client.begin("key")
            assert isinstance(attempt, tenure.Attempt)
            bodies = [asyncio.create_task(leased()), asyncio.create_task(guarded())]
            await eventually(lambda: client._state.serving.guards and state_of(client).leases.block_tasks)
            token = (await operator.get_lease("held")).holders[0].token

            switch = await operator.set_switch("kill", "drill", fleet=True, actor="ops")
            with pytest.raises(tenure.LeaseLost) as lost:
                await bodies[0]
            assert lost.value.cause == "killed"
            with pytest.raises(tenure.SwitchedOff) as off:
                await bodies[1]
            assert (off.value.switch_id, off.value.mode, off.value.actor) == (switch.switch_id, "kill", "ops")
            cancelled = await until_ended(client, "digest", state="cancelled")
            assert ended == ["run killed"]
            assert "killed" in cancelled.reason
            for act in (
                lambda: client.acquire("other"),
                lambda: client.begin("k2"),
                lambda: client.trigger_job("digest"),
            ):
                with pytest.raises(tenure.SwitchedOff) as refused:
                    await act()
                assert refused.value.switch_id == switch.switch_id
            assert client.switch_state() is tenure.SwitchState.KILLED
            await attempt.complete(b"settled")
            assert (await client.get_record("key")).result == b"settled"
            await until_free(operator, "held")
            assert not await operator.check("held", token)

            killed = await until_ended(operator, "tick", state="skipped")
            with pytest.raises(tenure.TenureError):
                await operator.clear_switch("k999", "wrong one", fleet=True)
            cleared = await operator.clear_switch(switch.switch_id, "over", fleet=True, actor="ops")
            assert not cleared.active
            await eventually(lambda: client.switch_state() is tenure.SwitchState.ACTIVE)
            after = await until_ended(operator, "tick", state="succeeded")
            assert after.due_wall_ms > killed.due_wall_ms  # nothing is replayed
            assert len(runs) == 1
            async with client.lease("held") as again:
                assert again.token > token


async def until_free(client: tenure.Client, name: str) -> None:
    async def free() -> bool:
        return not (await client.get_lease(name)).holders

    await eventually(free, timeout_s=10.0, what=f"{name} is free")


async def test_tenant_and_job_kills_affect_only_their_scope(folder: Path) -> None:
    """Other scopes do not notice."""
    async with sidecars.running(folder) as sidecar, tenure.connect(sidecar.address) as client:
        await client.apply_job("one", **MANUAL)
        await client.apply_job("two", **MANUAL)
        switch = await client.set_switch("kill", "drill", job="default/one", expires_after=3_600)
        assert (switch.scope, switch.job, switch.mode, switch.active) == ("job", "one", "kill", True)
        await eventually(lambda: client.switch_state("one") is tenure.SwitchState.KILLED)
        assert client.switch_state("two") is tenure.SwitchState.ACTIVE
        with pytest.raises(tenure.SwitchedOff):
            await client.trigger_job("one")
        await client.trigger_job("two")
        async with client.lease("free"), client.guard("two"):
            pass
        with pytest.raises(tenure.SwitchedOff):
            async with client.guard("one"):
                pass
        with pytest.raises(ValueError, match="mode must be"):
            await client.set_switch("stop", "drill")  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="NAME or TENANT/NAME"):
            await client.set_switch("kill", "drill", job="")


async def test_lease_killed_during_sidecar_outage_can_be_reacquired(nodes: list[Process]) -> None:
    async with (
        tenure.connect(f"unix:{nodes[0].socket}", ttl_ms=60_000) as client,
        tenure.connect(f"unix:{nodes[1].socket}") as operator,
    ):
        lease = await client.acquire("held")
        nodes[0].kill()
        await eventually(lambda: not client.node_id)
        switch = await operator.set_switch("kill", "drill")
        assert (await operator.get_lease("held")).holders  # the place stays taken until its holder has stopped
        await operator.clear_switch(switch.switch_id, "over")
        nodes[0].start()
        await eventually(lambda: lease.lost is not None, timeout_s=30.0)
        await until_free(operator, "held")
        async with client.lease("held") as again:
            assert again.token > lease.token
