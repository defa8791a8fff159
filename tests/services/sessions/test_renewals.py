"""A client without a stream: the answers to its renewals say what it must know."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import pytest
from tenure.v1 import job_pb2, lease_pb2, session_pb2, switch_pb2

from sidecar.core import commands
from sidecar.core.commands import Stamp
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.machine import Machine
from sidecar.services.sessions.pushes import Notifications
from tests.client.budget_helpers import set_budget
from tests.services.api import DEADLINE_S, acquire, open_session, release
from tests.services.cluster import Cluster, Stubs, running_cluster
from tests.services.work import BY, apply, clear_switch, definition, set_switch, trigger
from tests.support.standalone import Unattached
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def renew(stubs: Stubs, session: str) -> session_pb2.RenewSessionResponse:
    request = session_pb2.RenewSessionRequest(tenant="default", session_id=session)
    return await stubs.session.RenewSession(request, timeout=DEADLINE_S)


async def claim(stubs: Stubs, session: str, name: str, **spec: Any) -> job_pb2.Run:
    await apply(stubs, definition(name, **spec))
    await trigger(stubs, name)
    request = job_pb2.ClaimRunRequest(tenant="default", session_id=session, jobs=[name])
    return (await stubs.job.ClaimRun(request, timeout=DEADLINE_S)).run


async def transfer(stubs: Stubs, name: str, token: int, to: str) -> int:
    request = lease_pb2.TransferLeaseRequest(tenant="default", name=name, token=token, to_session_id=to, **BY)
    return (await stubs.lease.TransferLease(request, timeout=DEADLINE_S)).token


async def test_renewal_without_changes_reports_only_ttl(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs)
    grant = await acquire(stubs, session, "calm")
    await release(stubs, session, "calm", grant.token)
    await acquire(stubs, session, "calm")
    assert await renew(stubs, session) == session_pb2.RenewSessionResponse(ttl_ms=15_000, told_all=True)


@pytest.mark.asyncio(loop_scope="function")  # the loop of the fixture
async def test_renewal_reports_changed_allowance(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stubs = cluster.stubs()
    session = await open_session(stubs, ttl_ms=60_000)
    run = await claim(stubs, session, "covered")
    assert not (await renew(stubs, session)).changed_shares
    await set_budget(stubs, all_jobs=True)
    (changed,) = (await renew(stubs, session)).changed_shares
    assert (changed.run_id, changed.share.version) == (run.run_id, 1)
    assert changed.share.HasField("tokens") and changed.share.tokens == 0


async def test_renewal_reports_interrupted_run(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=60_000)
    run = await claim(stubs, session, "to-stop", interrupt_grace_ms=60_000)
    switch = await set_switch(
        stubs, switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_KILL, tenant="default", job="to-stop", reason="bad"
    )
    for _ in range(2):
        (told,) = (await renew(stubs, session)).interrupted_runs
        assert (told.run_id, told.cause, told.reason, told.switch_id) == (run.run_id, "killed", "bad", switch.switch_id)
        assert 0 < told.grace_ms <= 60_000
    request = job_pb2.AcknowledgeInterruptRequest(
        tenant="default", session_id=session, run_id=run.run_id, token=run.token
    )
    await stubs.job.AcknowledgeInterrupt(request, timeout=DEADLINE_S)
    after = await renew(stubs, session)
    assert not after.interrupted_runs and not after.lost_runs, "its holder has said so itself"


async def test_renewal_reports_run_lost_after_grace_period(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=60_000)
    run = await claim(stubs, session, "too-late", interrupt_grace_ms=1_000)
    request = job_pb2.InterruptRunRequest(tenant="default", run_id=run.run_id, **BY)
    await stubs.job.InterruptRun(request, timeout=DEADLINE_S)
    told: list[session_pb2.RenewSessionResponse] = []

    async def lost() -> bool:
        told[:] = [await renew(stubs, session)]
        return bool(told[0].lost_runs)

    await eventually(lost)
    assert [(each.run_id, each.cause) for each in told[0].lost_runs] == [(run.run_id, "interrupted")]
    assert not told[0].interrupted_runs


async def test_renewal_reports_lost_leases(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    handed = await acquire(stubs, one, "handed")
    taken = await acquire(stubs, one, "taken")
    await acquire(stubs, one, "kept")
    token = await transfer(stubs, "handed", handed.token, two)
    await release(stubs, "", "taken", taken.token, **BY)
    for _ in range(2):
        told = await renew(stubs, one)
        lost = [(each.name, each.token, each.cause, each.current_token) for each in told.lost_leases]
        assert lost == [("handed", handed.token, "transferred", token), ("taken", taken.token, "operator", 0)]
    (granted,) = (await renew(stubs, two)).granted_leases
    assert (granted.name, granted.token) == ("handed", token)
    await release(stubs, two, "handed", token)
    assert not (await renew(stubs, two)).granted_leases


async def test_renewal_reports_killed_lease_as_lost(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, "other")
    grant = await acquire(stubs, session, "killed", tenant="other")
    switch = await set_switch(
        stubs, switch_pb2.SWITCH_SCOPE_TENANT, switch_pb2.SWITCH_MODE_KILL, tenant="other", reason="all"
    )
    request = session_pb2.RenewSessionRequest(tenant="other", session_id=session)
    (lost,) = (await stubs.session.RenewSession(request, timeout=DEADLINE_S)).lost_leases
    assert (lost.name, lost.token, lost.cause) == ("killed", grant.token, "killed")
    await clear_switch(stubs, switch.switch_id, "other")
    (lost,) = (await stubs.session.RenewSession(request, timeout=DEADLINE_S)).lost_leases
    assert lost.token == grant.token, "the end of a kill does not give back what it took"


@pytest.mark.gate
async def test_renewal_forgets_losses_after_three_ttls(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=500)
    grant = await acquire(stubs, session, "old-news")
    await release(stubs, "", "old-news", grant.token, **BY)
    assert (await renew(stubs, session)).lost_leases

    async def forgotten() -> bool:
        return not (await renew(stubs, session)).lost_leases

    await eventually(forgotten)


async def test_restarted_node_still_reports_lost_lease() -> None:
    """The loss is in the history that all nodes keep."""
    with tempfile.TemporaryDirectory() as folder:
        async with running_cluster(Path(folder)) as cluster:
            stubs = cluster.stubs()
            session = await open_session(stubs, ttl_ms=60_000)
            grant = await acquire(stubs, session, "before")
            await release(stubs, "", "before", grant.token, **BY)
            await cluster[0].stop()
            await cluster[0].start()
            await cluster.ready()
            again = await renew(cluster.stubs(), session)
            assert ([lost.name for lost in again.lost_leases], again.told_all) == (["before"], True)


async def test_renewal_is_marked_incomplete_if_node_lacks_session_events() -> None:
    machine = Machine(commands.Limits(events_max=1))

    def apply_at(now_ms: int, command: commands.Command) -> Any:
        return machine.apply(Stamp(now_ms, now_ms), commands.Request(command=command))[0]

    def opening() -> commands.OpenSession:
        return commands.OpenSession(tenant="default", suffix="x", ttl_ms=500, disconnect_grace_ms=0)

    old, new = (apply_at(now_ms, opening()).session for now_ms in (1_000, 1_100))
    news = Notifications(machine, Unattached())
    assert [news.build_renewal(row).told_all for session in (old, new) if (row := machine.session(session))] == [
        False,
        True,
    ]
    for now_ms in range(1_200, 2_800, 100):
        apply_at(now_ms, commands.RenewSessions(sessions=(old, new)))
    row = machine.session(old)
    assert row is not None and news.build_renewal(row).told_all
