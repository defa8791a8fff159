"""Groups of triggers, against both the fake cluster and a real sidecar."""

import asyncio
import queue
import threading
from collections import defaultdict

import pytest
import tenure
from tenure import testing

from tests.client.sidecar_helpers import working
from tests.client.testing.backends import JOB, address, client, name, real, rejected
from tests.client.testing.test_backend_contract import asked, reaches
from tests.support.waiting import eventually

__all__ = ["address", "client", "name", "real"]

pytestmark = pytest.mark.process


class Tickets:
    """A job whose event "a1" is the first of group "a". Group "_" stands for none."""

    def __init__(self, client, name):
        self.client = client
        self.name = name
        self.events = {}
        self.started = []
        self.scripts = defaultdict(list)  # what the next attempts at each event do
        client.job(name)(self.handle)

    async def handle(self, run):
        event = run.payload.decode()
        assert (run.group or "_") == event[0]
        self.started.append(event)
        return await self.scripts[event].pop(0)(run) if self.scripts[event] else event

    async def define(self, **options):
        await self.client.apply_job(self.name, attempts_max=1, **options, **JOB)

    async def send(self, events):
        for event in events.split():
            group = None if event[0] == "_" else event[0]
            self.events[event] = await self.client.trigger_job(self.name, payload=event, key=event, group=group)

    def block(self, event):
        gate = asyncio.Event()
        self.scripts[event].append(lambda run: gate.wait())
        return gate

    async def finish(self, events):
        for event in events.split():
            await self.client.wait_for_result(self.events[event])
        return " ".join(self.started)

    async def states(self, events):
        found = [await self.client.get_occurrence(self.events[event]) for event in events.split()]
        return " ".join(each.state + "+held" * each.held for each in found)


@pytest.fixture
async def tickets(client, name):
    made = Tickets(client, name)
    await made.define()
    return made


def raising(error):
    async def script(run):
        raise error

    return script


async def return_generator(run):
    return (each for each in "work")


async def pass_invalid_argument(run):
    raise tenure.Retry(after="90d")


async def test_groups_take_turns_in_order(tickets):
    await tickets.send("a1 a2 a3 b1 b2 c1")
    async with working(tickets.client, slots=1):
        assert await tickets.finish("a3 b2 c1") == "a1 b1 c1 a2 b2 a3"
    listed = await tickets.client.occurrences(tickets.name, group="b")
    assert [(each.group, each.ref) for each in listed] == [("b", tickets.events[each].ref) for each in ("b2", "b1")]


async def test_groups_run_beside_each_other_and_the_plain_queue(tickets):
    gates = [tickets.block(event) for event in ("a1", "b1", "_1")]
    await tickets.send("a1 a2 _1 _2 b1 c1")
    async with working(tickets.client, slots=8):
        await tickets.finish("c1")
        assert await tickets.states("a1 a2 _1 _2 b1") == "running pending running pending running"
        for gate in gates:
            gate.set()
        await tickets.finish("a2 _2 b1")


async def test_concurrent_max_caps_groups_but_not_their_deferrals(tickets):
    await tickets.define(overlap_policy="allow", concurrent_max=2)
    tickets.scripts["a1"].append(raising(tenure.NotNow(after="1d")))
    gates = [tickets.block(event) for event in ("b1", "c1")]
    await tickets.send("a1 a2 b1 c1 d1")
    async with working(tickets.client, slots=8):
        await reaches(tickets.client, tickets.events["c1"], state="running")
        assert await tickets.states("a1 a2 b1 d1") == "retrying pending running pending"
        for gate in gates:
            gate.set()
        await tickets.finish("d1")


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (raising(ValueError("the model is down")), "the model is down"),
        (raising(ExceptionGroup("both", [tenure.Permanent("spam"), KeyError("typo")])), "typo"),
        (return_generator, "has not been done"),
        (pass_invalid_argument, "at most 30 days"),
    ],
    ids=["attempts used up", "beside a decision", "unfinished work", "invalid argument"],
)
async def test_undecided_failure_stops_only_its_group(tickets, script, error):
    tickets.scripts["a1"].append(script)
    await tickets.send("a1 a2 b1 b2")
    async with working(tickets.client, slots=1):
        with pytest.raises(tenure.OccurrenceFailed, match=f"(?s){error}.*Its group 'a' is stopped") as raised:
            await tickets.finish("a1")
        assert (raised.value.reason, raised.value.facts["group"]) == ("HELD", "a")
        assert error in raised.value.facts["error"]
        assert await tickets.finish("b2") == "a1 b1 b2"
        assert await tickets.states("a1 a2") == "failed+held pending"
        await tickets.client.retry_job(tickets.name)
        assert await tickets.finish("a2") == "a1 b1 b2 a1 a2"


async def test_cancelling_a_held_failure_continues_its_group(tickets):
    tickets.scripts["a1"].append(raising(ValueError()))
    await tickets.send("a1 a2")
    async with working(tickets.client):
        await reaches(tickets.client, tickets.events["a1"], held=True)
        await tickets.client.cancel_occurrence(tickets.events["a1"])
        assert await tickets.finish("a2") == "a1 a2"
    assert await tickets.states("a1") == "cancelled"


async def test_own_permanent_is_passed_and_its_retry_goes_next(tickets):
    tickets.scripts["a1"].append(raising(tenure.Permanent("spam")))
    gate = tickets.block("a2")
    await tickets.send("a1 a2 a3")
    async with working(tickets.client, slots=4):
        with rejected(tenure.OccurrenceFailed, "FAILED"):
            await tickets.finish("a1")
        await reaches(tickets.client, tickets.events["a2"], state="running")
        assert (await tickets.client.retry_job(tickets.name)).state == "pending"
        gate.set()
        assert await tickets.finish("a3") == "a1 a2 a1 a3"


@tenure.effect(approval=True)
async def refund(amount):
    pytest.fail("nobody has approved the refund")


async def test_group_waits_for_an_approval_and_passes_a_rejection(tickets):
    tickets.scripts["a1"] += [lambda run: refund(5)] * 2
    await tickets.client.list_approvals(tickets.name)
    await tickets.send("a1 a2")
    async with working(tickets.client, slots=4):
        request = await asked(tickets.client, tickets.name)
        assert await tickets.states("a2") == "pending"
        await tickets.client.decide_approval(request, approve=False, reason="too much")
        assert await tickets.finish("a2") == "a1 a1 a2"
    assert await tickets.states("a1") == "failed"


async def test_expired_approval_stops_the_group(real, name):
    async with tenure.connect(real.address) as client:
        tickets = Tickets(client, name)
        await tickets.define(approval={"required": "over_budget", "within": "1s"})
        tickets.scripts["a1"] += [lambda run: refund(5)] * 2
        await tickets.send("a1 a2")
        async with working(client):
            with pytest.raises(tenure.OccurrenceFailed, match="nobody approved it in time"):
                await tickets.finish("a1")
        assert await tickets.states("a1 a2") == "failed+held pending"


async def test_bare_triggers_share_the_last_waiting_occurrence(tickets):
    async def trigger(**options):
        return (await tickets.client.trigger_job(tickets.name, **{"group": "a", **options})).ref

    first = await trigger()
    assert await trigger() == first
    others = [await trigger(**each) for each in ({"group": "b"}, {"key": "k"}, {}, {"payload": "p"}, {"group": None})]
    assert len({first, *others}) == 6


async def test_pause_queues_keys_and_groups(tickets):
    client = tickets.client
    async with working(client, slots=1):
        pause = await client.set_switch("pause", job=tickets.name, reason="maintenance")
        await tickets.send("a1 a2 _1")
        tickets.events["b1"] = await client.trigger_job(tickets.name, payload="b1", group="b")
        with rejected(tenure.SwitchedOff, "SWITCHED_OFF"):
            await client.trigger_job(tickets.name, payload="_2")
        assert await tickets.states("a1 a2 _1 b1") == "pending pending pending pending"
        await client.clear_switch(pause.switch_id, reason="done")
        order = (await tickets.finish("a2 _1 b1")).split()
    assert (sorted(order), order[-1]) == (["_1", "a1", "a2", "b1"], "a2")


@pytest.mark.parametrize("mode", ["drain", "kill"])
async def test_drain_and_kill_reject_keys_and_groups(tickets, mode):
    await tickets.client.set_switch(mode, job=tickets.name, reason="moving")
    for event in ("a1", "_1"):
        with rejected(tenure.SwitchedOff, "SWITCHED_OFF"):
            await tickets.send(event)


async def test_nothing_overtakes_killed_events(tickets):
    client = tickets.client
    tickets.block("a1")
    await tickets.send("a1 a2")
    async with working(client, slots=4):
        await eventually(lambda: tickets.started)
        kill = await client.set_switch("kill", job=tickets.name, reason="wrong answers")
        for event, kind in (("a1", tenure.OccurrenceCancelled), ("a2", tenure.Skipped)):
            with rejected(kind, "HELD"):
                await tickets.finish(event)
        await client.clear_switch(kill.switch_id, reason="fixed")
        await tickets.send("a3 b1")
        await client.retry_job(await client.get_occurrence(tickets.events["a2"]))
        assert await tickets.finish("b1") == "a1 b1"
        await client.retry_job(await client.get_occurrence(tickets.events["a1"]))
        assert await tickets.finish("a3") == "a1 b1 a1 a2 a3"


@pytest.mark.parametrize(
    ("group", "remedy"), [("", "or omit it"), (7, "or omit it"), ("a\0", "no NUL"), ("é" * 129, "258 bytes.*a hash")]
)
async def test_invalid_group_triggers_nothing(tickets, group, remedy):
    for call in (tickets.client.trigger_job, tickets.client.occurrences):
        with pytest.raises(tenure.InvalidArgument, match=remedy):
            await call(tickets.name, group=group)
    assert await tickets.client.occurrences(tickets.name) == []
    assert (await tickets.client.trigger_job(tickets.name, group="é" * 128)).group == "é" * 128


def test_sync_handler_keeps_the_order(address, name):
    async def forgotten():
        pass

    started = queue.SimpleQueue()

    def handle(run):
        started.put(f"{run.group}{run.attempt}:{run.payload.decode()}")
        return forgotten() if (run.payload, run.attempt) == (b"first", 1) else None

    with tenure.connect_sync(address) as client:
        client.apply_job(name, **JOB)
        client.job(name)(handle)
        first, second = (client.trigger_job(name, payload=each, group="a") for each in ("first", "second"))
        worker = threading.Thread(target=client.work, kwargs={"slots": 2})
        worker.start()
        try:
            with pytest.raises(tenure.OccurrenceFailed, match=r"asynchronous client.*is stopped"):
                client.wait_for_result(first)
            client.retry_job(*client.occurrences(name, group="a", held_only=True))
            client.wait_for_result(second)
        finally:
            client.stop_work()
            worker.join()
    assert [started.get_nowait() for _ in range(3)] == ["a1:first", "a2:first", "a1:second"]


def test_run_passes_its_group():
    assert testing.run(lambda run: [run.group, run.may_overlap], group="a").json() == ["a", True]
