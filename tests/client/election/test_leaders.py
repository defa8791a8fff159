"""`Agent.leader`, against the fake cluster. test_leaders_sidecar.py has the cases that need real processes."""

from __future__ import annotations

import asyncio
import functools
import sys
import threading

import pytest
import tenure
from tenure.testing import cluster

from tests.support.waiting import eventually


@pytest.fixture
def fake(monkeypatch):
    monkeypatch.setattr("tenure._election.leaders.BACKOFF_S", 0.01)
    monkeypatch.setattr("tenure._election.terms.POLL_S", 0.01)
    with cluster() as present:
        yield present


class Replica:
    """An agent whose leader records its terms."""

    def __init__(self, form="async", address=None, **options):
        self.agent = tenure.Agent("replica", address, **options)
        self.tokens = []
        self.ended = []
        forms = {"async": self._lead, "plain": self._lead_in_thread, "wrapped": self._wrap}
        self.agent.leader("poller")(forms[form])

    @property
    def leads(self):
        return self.tokens != self.ended

    async def _lead(self, lease):
        self.tokens.append(lease.token)
        try:
            await asyncio.Event().wait()
        finally:
            self.ended.append(lease.token)

    def _wrap(self, lease):
        return self._lead(lease)

    def _lead_in_thread(self, lease):
        self.tokens.append(lease.token)
        assert lease.wait_cancelled(None)
        self.ended.append(lease.token)


@pytest.mark.parametrize("form", ["async", "plain", "wrapped"])
async def test_leader_stops_and_campaigns_again(fake, form, caplog):
    replica = Replica(form)
    disturbances = [
        (lambda: fake.take_lease("poller"), lambda: fake.free_lease("poller")),
        (lambda: fake.kill("poller"), fake.clear),
        (fake.kill, fake.clear),
    ]
    async with replica.agent.lifespan():
        await eventually(lambda: replica.leads)
        for disturb, repair in disturbances:
            disturb()
            await eventually(lambda: not replica.leads and fake.leases.get("poller") not in replica.tokens)
            repair()
            await eventually(lambda: replica.leads)
    assert len(set(replica.ended)) == 4
    assert not fake.leases
    assert not fake.sidecar.served
    assert "ERROR" not in caplog.text


def raise_falsy():
    class Empty(Exception):
        def __len__(self):
            return 0

    raise Empty


@pytest.mark.gate
@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize(
    ("end", "fails"),
    [(lambda: 1, False), (sys.exit, False), (lambda: 1 / 0, True), (lambda: sys.exit(3), True), (raise_falsy, True)],
)
async def test_ended_function_leads_again_with_new_token(fake, caplog, is_async, end, fails):
    agent = tenure.Agent()
    tokens = set()

    def lead(lease):
        assert isinstance(lease, tenure.Lease if is_async else tenure.SyncLease)
        tokens.add(lease.token)
        end()

    async def lead_async(lease):
        lead(lease)

    agent.leader("poller")(lead_async if is_async else lead)
    async with agent.lifespan():
        await eventually(lambda: len(tokens) > 1 and ("leader poller failed" in caplog.text) == fails)


async def test_leftover_work_ends_before_the_release(fake):
    agent = tenure.Agent()
    finish = threading.Event()
    tasks = []

    @agent.leader("poller")
    async def lead(lease):
        started = threading.Event()
        tasks.append(asyncio.create_task(asyncio.to_thread(lambda: started.set() or finish.wait(30))))
        await eventually(started.is_set)

    async with agent.lifespan():
        await eventually(lambda: tasks and tasks[0].cancelled())
        assert "poller" in fake.leases
        assert len(tasks) == 1
        finish.set()
        await eventually(lambda: len(tasks) > 1)


@pytest.mark.parametrize("is_killed", [True, False])
async def test_stuck_function_keeps_lease_and_never_runs_twice(fake, caplog, monkeypatch, is_killed):
    monkeypatch.setattr("tenure._election.terms.STUCK_AFTER_S", 0)
    monkeypatch.setattr("tenure._session.serving.serving.CANCEL_TIMEOUT_S", 0.01)
    monkeypatch.setattr("tenure._api.client_state.WORK_TIMEOUT_AFTER_WORK", 0.01)
    agent = tenure.Agent()
    finish = threading.Event()
    leases = []
    agent.leader("poller")(lambda lease: leases.append(lease) or finish.wait(30))
    stop = asyncio.Event()
    working = asyncio.create_task(agent.work(stop=stop, finish_timeout=0))
    await eventually(lambda: leases)
    if is_killed:
        fake.kill("poller")
    else:
        stop.set()
    await eventually(lambda: "leader poller has not stopped" in caplog.text)
    assert fake.leases == {"poller": leases[0].token}
    assert not leases[0].valid
    with pytest.raises(tenure.LeaseLost):
        leases[0].raise_if_lost()
    fake.clear()
    stop.set()
    await working
    await agent.close()
    assert fake.leases == {"poller": leases[0].token}
    fake._apply(lambda: fake.sidecar.expire(*fake.sidecar.sessions))
    async with agent.lifespan():
        await agent.connect()
        fake.clear()
        assert not fake.leases
        finish.set()
        await eventually(lambda: len(leases) > 1)


async def test_function_that_releases_its_lease_is_stopped(fake):
    agent = tenure.Agent()
    tokens = []

    @agent.leader("poller")
    async def lead(lease):
        tokens.append(lease.token)
        await lease.release()
        await asyncio.Event().wait()

    async with agent.lifespan():
        await eventually(lambda: len(tokens) > 1)


async def test_late_leader_steps_down_while_jobs_drain(fake):
    agent = tenure.Agent()
    started = asyncio.Event()
    finish = asyncio.Event()

    @agent.job("digest")
    async def digest(run):
        started.set()
        await finish.wait()

    working = asyncio.create_task(agent.work())
    await eventually(lambda: fake.sidecar.served)
    agent.leader("poller")(lambda lease: lease.wait_cancelled(None))
    await eventually(lambda: fake.leases)
    client = await agent.connect()
    await client.apply_job("digest", owner="tests", runbook_url="https://runbooks.test/job")
    await client.trigger_job("digest")
    await eventually(started.is_set)
    client.stop_work()
    await eventually(lambda: not fake.leases)
    assert not working.done()
    finish.set()
    await working


async def test_kill_of_a_job_stops_its_namesake_leader(fake):
    replica = Replica()
    async with tenure.connect() as client, replica.agent.lifespan():
        await client.apply_job("poller", owner="tests", runbook_url="https://runbooks.test/job")
        await eventually(lambda: replica.leads)
        fake.kill("poller")
        async with client.lease("poller", wait=30):  # A plain lease ignores the switch of a job.
            assert not replica.leads


async def test_kill_of_a_leader_covers_plain_leases(fake):
    async with tenure.connect() as client:
        lease = await client.acquire("poller")
        fake.kill("poller")
        await eventually(lambda: lease.lost)
        with pytest.raises(tenure.SwitchedOff):
            await client.acquire("poller")


async def test_rejected_campaign_is_logged_and_retried(fake, caplog):
    replica = Replica()
    async with tenure.connect() as other:
        semaphore = await other.acquire("poller", capacity=2)
        async with replica.agent.lifespan():
            await eventually(lambda: "cannot lead poller for now: poller is in use with capacity 2" in caplog.text)
            await semaphore.release()
            await eventually(lambda: replica.leads)


@pytest.mark.parametrize("name", ["", " a", "a/b", "a*", "a\n", "\ud800", "a" * 129, None, 7])
def test_invalid_name_is_rejected_at_once(name):
    with pytest.raises(tenure.InvalidArgument, match="name must be"):
        tenure.Agent().leader(name)


def test_misused_decorator_names_the_remedy():
    agent = tenure.Agent()
    with pytest.raises(TypeError, match=r'write @agent.leader\("NAME"\)'):
        agent.leader(lambda lease: None)
    with pytest.raises(TypeError, match="one argument, the lease"):
        agent.leader("poller")(lambda: None)
    with pytest.raises(TypeError, match="must be a function"):
        agent.leader("poller")(lambda lease: (yield))
    function = functools.partial(print, "leading")
    assert agent.leader("poller")(function) is function
    with pytest.raises(ValueError, match="has a function already"):
        agent.leader("poller")(lambda lease: None)
