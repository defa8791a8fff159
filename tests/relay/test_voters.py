"""The choice of a voter, with fake channels."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse
from tenure.v1.cluster_pb2 import GetStatusResponse

from sidecar.relay import lag, voters
from sidecar.relay.cluster import KnownCluster
from tests.support.waiting import eventually


def own_status(**fields):
    return GetStatusResponse(cluster_identity="ours", **fields)


class Channel:
    """A channel to a host. Its name lookup outlasts the first ``host.slow_calls`` calls."""

    def __init__(self, host):
        self.host = host
        self.calls = 0
        host.open.add(self)

    def get_state(self):
        return grpc.ChannelConnectivity["CONNECTING" if self.calls <= self.host.slow_calls else "READY"]

    def unary_unary(self, method):
        if self not in self.host.open:
            raise grpc.aio.UsageError("Channel is closed.")
        if vars(self.host).pop("hangs_next_call", False):
            return lambda *_, **__: asyncio.get_running_loop().create_future()
        return lambda *_, **__: asyncio.create_task(self._answer(method))

    async def _answer(self, method):
        self.calls += 1
        if self.calls <= self.host.slow_calls:
            await asyncio.Event().wait()
        if self.host.is_slow:  # New calls wait, but the connection stays.
            await asyncio.Event().wait()
        if self.host.is_down:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, trailing_metadata=grpc.aio.Metadata())
        if method.endswith("Check"):
            return HealthCheckResponse(
                status="SERVING" if self.host.status.ready else "NOT_SERVING"
            ).SerializeToString()
        return self.host.status.SerializeToString()

    async def close(self):
        self.host.open.discard(self)
        self.host.closed += 1


@pytest.fixture
def hosts(monkeypatch):
    hosts = {
        name: SimpleNamespace(
            status=own_status(node_id=name, ready=True), slow_calls=0, is_down=False, open=set(), closed=0
        )
        for name in ("a:1", "b:1")
    }
    for host in hosts.values():
        host.is_slow = False
    monkeypatch.setattr(grpc.aio, "insecure_channel", lambda target, _: Channel(hosts[target.removeprefix("dns:///")]))
    for name in ("CHECK_EVERY_S", "CHECK_TIMEOUT_S", "PROBE_INTERVAL_S", "PAUSE_MIN_S", "POSTPONE_S", "SETTLE_S"):
        monkeypatch.setattr(voters, name, 0.01)
    monkeypatch.setattr(voters, "STATUS_EVERY_S", 0.1)
    monkeypatch.setattr(lag, "SAMPLE_EVERY_S", 0)
    yield hosts
    assert not any(each.open for each in hosts.values())


@asynccontextmanager
async def choosing(join):
    identity = SimpleNamespace(cluster=KnownCluster(""), credentials=None, tenant="default")
    chooser = voters.Voters(list(join), identity, lambda _: None)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(chooser.run())
        yield chooser
        running.cancel()


@pytest.mark.parametrize("case", ["ahead", "equal", "not ready", "foreign", "same node", "down"])
async def test_overdue_renewal_moves_only_to_a_voter_that_is_ahead(hosts, case):
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        (other,) = (host for name, host in hosts.items() if name != own.address)
        other.status.applied_index = 0 if case == "equal" else 1
        other.status.not_ready_reason = "no" if case in ("not ready", "foreign") else ""
        other.status.second_cluster = case == "foreign"
        other.status.node_id = own.address if case == "same node" else "other"
        other.is_down = case == "down"
        other.closed = 0
        await eventually(lambda: chooser.report_overdue(own) or chooser.moves or other.closed >= 2)
        assert (chooser.current is not own) == (case == "ahead")


def confirm_always(voter, monkeypatch):
    """Make the voter confirm a renewal just before anybody looks, and return the list of those looks."""
    looks = []
    has_renewed_since = voter.has_renewed_since

    def look(since_s):
        looks.append(since_s)
        voter.note_renewal()
        return has_renewed_since(since_s)

    monkeypatch.setattr(voter, "has_renewed_since", look)
    return looks


async def test_renewals_excuse_an_unanswered_check(hosts, monkeypatch):
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        hosts[own.address].is_slow = True
        looks = confirm_always(own, monkeypatch)
        await eventually(lambda: len(looks) > 5)
        assert (chooser.current, chooser.moves, chooser.trouble) == (own, 0, "")


@pytest.mark.parametrize("case", ["hangs", "is cut off", "drains", "drains and is slow"])
async def test_voter_is_left_despite_renewals(hosts, monkeypatch, case):
    monkeypatch.setattr(voters, "RECOVERY_WAIT_S", 0.01)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        host = hosts[own.address]
        own.note_renewal()
        host.is_slow = case in ("hangs", "drains and is slow")
        host.status.MergeFrom(GetStatusResponse(not_ready_reason=case, draining=case == "drains"))
        host.status.ready = False
        if case.startswith("drains"):
            own.is_draining = host.is_slow  # Its streams have heard of the drain.
            confirm_always(own, monkeypatch)
        await eventually(lambda: chooser.moves)
        assert chooser.current.address != own.address


@pytest.mark.parametrize("chance", [0, 1])
async def test_some_relays_leave_a_saturated_voter_for_a_prompt_one(hosts, monkeypatch, chance):
    monkeypatch.setattr(voters, "SPREAD_CHANCE", chance)
    monkeypatch.setattr(voters, "PROMPT_S", 60)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        (other,) = (host for name, host in hosts.items() if name != own.address)
        hosts[own.address].is_slow = True
        looks = confirm_always(own, monkeypatch)
        await eventually(lambda: looks)  # A check is waiting for its answer.
        other.closed = 0
        await eventually(lambda: chooser.report_overdue(own) or chooser.moves or other.closed >= 2)
        assert chooser.moves == chance


async def test_renewals_postpone_health_checks_but_not_a_requested_one(hosts, monkeypatch):
    monkeypatch.setattr(voters, "STATUS_EVERY_S", 3_600)
    monkeypatch.setattr(voters, "POSTPONE_S", 3_600)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        own.note_renewal()
        await eventually(lambda: chooser._is_postponed)
        hosts[own.address].status.CopyFrom(own_status(draining=True, not_ready_reason="draining"))
        chooser.request_check()
        await eventually(lambda: chooser.moves)


async def test_new_voter_gets_a_whole_check_after_a_postponed_one(hosts, monkeypatch):
    for name in ("STATUS_EVERY_S", "POSTPONE_S", "CHECK_TIMEOUT_S"):
        monkeypatch.setattr(voters, name, 3_600)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        own.note_renewal()
        await eventually(lambda: chooser._is_postponed)
        (other,) = (host for name, host in hosts.items() if name != own.address)
        other.status.applied_index = 1
        await eventually(lambda: chooser.report_overdue(own) or chooser.moves)
        silences = []
        monkeypatch.setattr(chooser, "_on_silence", silences.append)
        chooser.request_check()
        await eventually(lambda: not chooser._check_requested.is_set() and chooser._status_due_s)
        chooser.current.note_renewal()
        await eventually(lambda: chooser._is_postponed or silences)
        assert not silences


async def test_overdue_renewals_start_no_comparison_after_a_failover(hosts, monkeypatch):
    monkeypatch.setattr(voters, "SETTLE_S", 3_600)
    async with choosing(hosts) as chooser:
        hosts[(await chooser.wait_for_voter(30)).address].is_down = True
        await eventually(lambda: chooser.moves)
        chooser.report_overdue(chooser.current)
        assert not chooser._overdue.is_set()


async def test_announced_drain_waits_for_no_check(hosts, monkeypatch):
    monkeypatch.setattr(voters, "STATUS_EVERY_S", 3_600)
    monkeypatch.setattr(voters, "POSTPONE_S", 3_600)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        own.note_renewal()
        await eventually(lambda: chooser._is_postponed)  # No check is under way.
        for name in ("CHECK_TIMEOUT_S", "RECOVERY_WAIT_S"):
            monkeypatch.setattr(voters, name, 3_600)
        hosts[own.address].is_slow = own.is_draining = True
        chooser.request_check()
        await eventually(lambda: chooser.moves)


async def test_only_a_later_renewal_excuses_a_check(hosts):
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        own.note_renewal()
        assert own.has_renewed_since(own.confirmed_s - 0.001) and not own.has_renewed_since(own.confirmed_s)
        hosts[own.address].status.ready = False
        await own.get_status(1)
        assert not own.has_renewed_since(0)


async def test_connected_voter_is_left_only_for_a_ready_one(hosts, monkeypatch):
    monkeypatch.setattr(voters, "RECOVERY_WAIT_S", 0.01)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        (other,) = (host for name, host in hosts.items() if name != own.address)
        hosts[own.address].is_slow = True
        other.status.CopyFrom(own_status(node_id="other", not_ready_reason="no leader"))
        await eventually(lambda: chooser.trouble)
        assert (chooser.current, chooser.moves) == (own, 0)
        other.status.CopyFrom(own_status(node_id="other", ready=True))
        await eventually(lambda: chooser.moves == 1 and not chooser.trouble)


@pytest.mark.parametrize("is_call_open", [False, True])
async def test_comparisons_continue_after_a_failover_during_one(hosts, monkeypatch, is_call_open):
    comparisons = []

    async def compare_while_own_voter_fails(read_own, _):
        comparisons.append(chooser.current)
        if chooser.current is own:
            host.is_down = True
            if is_call_open:
                host.hangs_next_call = True
            else:
                await eventually(lambda: own._channel not in host.open)
            await read_own()
        return False

    monkeypatch.setattr(voters, "CLOSE_DELAY_S", 0)
    monkeypatch.setattr(lag, "lags_behind", compare_while_own_voter_fails)
    async with choosing(hosts) as chooser:
        own = await chooser.wait_for_voter(30)
        host = hosts[own.address]
        chooser.report_overdue(own)
        await eventually(lambda: own._channel not in host.open)
        host.is_down = False
        await eventually(lambda: chooser.report_overdue(chooser.current) or len(comparisons) > 1)


@pytest.mark.parametrize(("behind", "lags"), [(0, False), (lag.LAG_SAMPLES, False), (lag.LAG_SAMPLES + 1, True)])
async def test_voter_may_trail_a_growing_log_briefly(hosts, behind, lags):
    indexes = itertools.count(100)
    latest = GetStatusResponse(ready=True)

    async def other():
        latest.applied_index = next(indexes)
        return latest

    async def own():
        return GetStatusResponse(applied_index=latest.applied_index - behind)

    assert await lag.lags_behind(own, other) == lags


async def test_ready_voter_is_used_only_once_it_has_an_identity(hosts):
    hosts["a:1"].status.ClearField("cluster_identity")
    async with choosing(["a:1"]) as chooser:
        await eventually(lambda: "no identity yet" in chooser.trouble)
        assert chooser.current is None
        hosts["a:1"].status.cluster_identity = "ours"
        assert (await chooser.wait_for_voter(10)).address == "a:1"


async def test_lookup_may_outlast_several_searches(hosts):
    hosts["a:1"].slow_calls = 3
    async with choosing(["a:1"]) as chooser:
        assert (await chooser.wait_for_voter(10)).address == "a:1"


async def test_hung_lookup_blocks_no_returning_voter(hosts):
    hosts["a:1"].slow_calls = float("inf")
    hosts["b:1"].is_down = True
    async with choosing(hosts) as chooser:
        await eventually(lambda: "name server" in chooser.trouble)
        hosts["b:1"].is_down = False
        assert (await chooser.wait_for_voter(10)).address == "b:1"
        assert len(hosts["a:1"].open) == 1
