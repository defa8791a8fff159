"""The agent of docs/guide/webhooks.md on three voters and three replicas, through seven faults.

Each fault meets a seventh of the tickets, and each ticket has two events. The full size can exceed the time limit of a
test, so run it with ``TICKETS=5000 pytest -s -o faulthandler_timeout=0 tests/end_to_end/test_webhooks.py``.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import pytest
import tenure
from aiohttp import web

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment, tie_to_parent
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TICKETS = int(os.environ.get("TICKETS", "100"))
FAULTS = 7
# The first events of one fault's tickets fill every slot. A replica needs two slots, so use at least 42 tickets.
SLOTS = min(16, TICKETS // FAULTS // 3)
FORMS = {"n1": "async", "n2": "sync", "n3": "async"}
SENDERS = 16
WAIT_S = 120 + TICKETS / 20
JOB = "support"


class Services:
    """A model, and a mail server that records each ticket's emails in the order of their arrival."""

    def __init__(self):
        self.port = free_ports(1)[0]
        self.emails = defaultdict(list)
        self.drafts = 0
        self.model_is_down = False
        self.model_errors = 0
        self.stalled_service = ""
        self.stalled = Counter()
        self.released = asyncio.Event()
        self.killed = set()

    async def handle(self, request):
        _, service, ticket, number = request.url.parts
        pid = int(request.query["pid"])
        if service == "model":
            await self.stall(service, pid)
            if self.model_is_down:
                self.model_errors += 1
                return web.Response(status=503)
            self.drafts += 1
            return web.Response(text=f"draft {self.drafts}")
        # Every second stalled email is lost if its replica dies. The others have been sent by then.
        if self.stalled[pid] % 2:
            await self.stall(service, pid)
            if pid not in self.killed:
                self.emails[int(ticket)].append(int(number))
        else:
            self.emails[int(ticket)].append(int(number))
            await self.stall(service, pid)
        return web.Response()

    async def stall(self, service, pid):
        if service == self.stalled_service:
            self.stalled[pid] += 1
            await self.released.wait()

    def count(self, tickets, number):
        return sum(number in self.emails[ticket] for ticket in tickets)


class Drill:
    def __init__(self, folder, cleanup):
        self.folder = folder
        self.cleanup = cleanup
        self.nodes = sidecars.three(folder, **sidecars.DEFAULT_TIMING)
        self.services = Services()
        self.replicas = {}
        addresses = [node.address for node in self.nodes.values()]
        self.routes = [tenure.Agent("route", addresses[first:] + addresses[:first]) for first in range(3)]
        self.senders = asyncio.Semaphore(SENDERS)
        self.tasks = []
        self.first_deliveries = {}
        self.accepted = defaultdict(list)
        self.errors = Counter()
        self.holds = {}
        self.settled = Counter()

    async def start(self):
        runner = web.ServerRunner(web.Server(self.services.handle), shutdown_timeout=1)
        await runner.setup()
        self.cleanup.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", self.services.port).start()
        for node in self.nodes.values():
            node.start()
            self.cleanup.callback(node.kill)
        await sidecars.all_ready(list(self.nodes.values()))
        for name in self.nodes:
            self.start_replica(name)
        operator = tenure.connect([node.address for node in self.nodes.values()], timeout=60)
        self.operator = await self.cleanup.enter_async_context(operator)
        for route in self.routes:
            self.cleanup.push_async_callback(route.close)
        self.cleanup.push_async_callback(self.stop_senders)
        await self.wait(self.has_job, "a replica defines the job")

    async def has_job(self):
        return [job async for job in self.operator.list_jobs(JOB)]

    def start_replica(self, name):
        arguments = (FORMS[name], self.nodes[name].address, str(SLOTS), f"http://127.0.0.1:{self.services.port}")
        command = tie_to_parent((sys.executable, "-m", "tests.support.ticket_agent", *arguments))
        with (self.folder / f"replica-{name}.log").open("ab") as log:
            replica = subprocess.Popen(command, env=base_environment(), cwd=sidecars.ROOT, stdout=log, stderr=log)
        self.cleanup.enter_context(replica)
        self.cleanup.callback(replica.kill)
        self.replicas[name] = replica

    async def wait(self, condition, what):
        await eventually(condition, WAIT_S, what, poll_s=0.2)

    # ---- senders -------------------------------------------------------------------------------------------------

    def send(self, tickets, number):
        """Start to deliver this event of each ticket twice. Return a future for the first deliveries."""
        for ticket in tickets:
            first = asyncio.create_task(self.deliver(ticket, number, self.first_deliveries.get((ticket, number - 1))))
            self.first_deliveries[ticket, number] = first
            self.tasks += [first, asyncio.create_task(self.deliver(ticket, number, first))]
        return asyncio.gather(*(self.first_deliveries[ticket, number] for ticket in tickets))

    async def deliver(self, ticket, number, after):
        """Deliver an event until it is accepted. As behind a load balancer, each try reaches another route."""
        event = {"id": f"{ticket}/{number}", "text": f"message {number} of ticket {ticket}"}
        turn = ticket

        async def is_accepted():
            nonlocal turn
            turn += 1
            route = self.routes[turn % len(self.routes)]
            try:
                occurrence = await route.trigger_job(JOB, payload=event, key=event["id"], group=f"ticket-{ticket}")
            except tenure.TenureError as error:
                self.errors[error.reason] += 1
                return False
            self.accepted[ticket, number].append(occurrence.ref)
            return True

        if after:
            await after
        async with self.senders:
            await self.wait(is_accepted, f"event {event['id']} is accepted")

    async def stop_senders(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    # ---- the operator --------------------------------------------------------------------------------------------

    async def repair(self):
        """Settle the effects in doubt by the mail server's record. Once none is left, retry the held events."""
        held = await self.operator.occurrences(JOB, held_only=True)
        self.holds |= {(each.ref, each.attempt): f"{each.state} {each.reason}" for each in held}
        doubts = await self.operator.effects_in_doubt(JOB)
        await asyncio.gather(*(map(self.settle, doubts) if doubts else map(self.retry, held)))

    async def settle(self, effect):
        ticket, number = map(int, effect.detail.split("/"))
        happened = number in self.services.emails[ticket]
        with self.allow_rejection():
            await self.operator.settle_effect(effect, happened=happened, reason="from the mail log")
            self.settled[happened] += 1

    async def retry(self, occurrence):
        with self.allow_rejection():
            await self.operator.retry_job(occurrence, reason="the fault is over")

    @contextmanager
    def allow_rejection(self):
        """A replica that reconnects can report an outcome first. The next repair finds whatever is still held."""
        try:
            yield
        except tenure.Definite as error:
            self.errors[f"repair {error.reason}"] += 1

    async def wait_for_holds(self, tickets):
        """Wait until the first event of each ticket is held, and return all held events."""
        firsts = {self.accepted[ticket, 0][0] for ticket in tickets}
        held = []

        async def are_held():
            held[:] = await self.operator.occurrences(JOB, held_only=True)
            return firsts <= {each.ref for each in held}

        await self.wait(are_held, "every group is stopped")
        return held

    async def finish(self, tickets):
        """Repair until the queue is empty."""

        async def is_done():
            await self.repair()
            if self.services.count(tickets, 1) < len(tickets):
                return False
            job = await self.operator.get_job(JOB)
            return not (job.pending or job.running or await self.operator.occurrences(JOB, held_only=True))

        await eventually(is_done, WAIT_S, f"{tickets} are answered", poll_s=0.5)
        await asyncio.gather(*self.tasks)
        print(f"{tickets}: holds {Counter(self.holds.values())}, settled {self.settled}, errors {self.errors}")

    # ---- faults --------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def stalled(self, service):
        """Enter once every slot of every replica waits for this service, which responds after the block."""
        self.services.released.clear()
        self.services.stalled_service = service
        await self.wait(lambda: self.services.stalled.total() >= SLOTS * len(FORMS), f"all slots wait for {service}")
        yield
        self.services.stalled_service = ""
        self.services.stalled.clear()
        self.services.released.set()

    async def kill_replica(self, tickets, name):
        settled = self.settled.copy()
        self.send(tickets, 0)
        self.send(tickets, 1)
        async with self.stalled("mail"):
            self.replicas[name].kill()
            self.replicas[name].wait()
            self.services.killed.add(self.replicas[name].pid)
        self.start_replica(name)
        await self.finish(tickets)
        assert set(self.settled - settled) == {True, False}, "one email in doubt was sent, and one was not"

    async def has_all_replicas(self):
        return (await self.operator.get_job(JOB)).workers == len(FORMS)

    async def kill_voter(self, tickets, role):
        self.send(tickets, 0)
        async with self.stalled("mail"):
            await self.wait(lambda: role in map(read_role, self.nodes.values()), f"a {role}")
            victim = next(node for node in self.nodes.values() if read_role(node) == role)
            victim.kill()
        self.send(tickets, 1)
        await self.wait(lambda: self.services.count(tickets, 1), "two voters accept and run a new event")
        victim.start()
        await victim.ready()
        await self.wait(self.has_all_replicas, "the replicas reconnect, and can report the outcomes that they know")
        await self.finish(tickets)

    async def stop_model(self, tickets):
        self.services.model_is_down = True
        await asyncio.gather(self.send(tickets, 0), self.send(tickets, 1))
        await self.wait(lambda: self.services.model_errors >= 3 * len(tickets), "three attempts of each first event")
        held = await self.wait_for_holds(tickets)
        assert len(held) == len(tickets), "no second event has started"
        assert all(each.state == "failed" and "503" in each.error for each in held), held
        self.services.model_is_down = False
        await self.finish(tickets)

    async def is_idle(self):
        return not (await self.operator.get_job(JOB)).running

    async def pause_job(self, tickets):
        self.send(tickets, 0)
        async with self.stalled("model"):
            pause = await self.operator.set_switch("pause", "maintenance", job=JOB)
        await self.send(tickets, 1)
        await self.wait(self.is_idle, "the active runs finish")
        queued = await self.operator.occurrences(JOB, state="pending")
        assert {each.ref for each in queued} >= {self.accepted[ticket, 1][0] for ticket in tickets}
        assert not self.errors["SWITCHED_OFF"]
        await self.operator.clear_switch(pause.switch_id, "done")
        await self.finish(tickets)

    async def kill_job(self, tickets):
        """Half of the second events wait when the kill comes. The others are accepted after it, before any retry."""
        early = asyncio.gather(self.send(tickets, 0), self.send(tickets[::2], 1))
        async with self.stalled("model"):
            await early
            kill = await self.operator.set_switch("kill", "bad replies", job=JOB)
        late = self.send(tickets[1::2], 1)
        await self.wait(lambda: self.errors["SWITCHED_OFF"], "the kill rejects a delivery")
        await self.wait(self.is_idle, "the interrupted runs stop")
        await self.operator.clear_switch(kill.switch_id, "fixed")
        await late
        await self.wait_for_holds(tickets)
        assert not any(self.services.emails[ticket] for ticket in tickets)
        await self.finish(tickets)


def read_role(node):
    return (node.get("readyz")[1] or {}).get("role")


async def test_each_event_runs_once_and_in_order(tmp_path):
    shares = (range(TICKETS * index // FAULTS, TICKETS * (index + 1) // FAULTS) for index in range(FAULTS))
    async with AsyncExitStack() as cleanup:
        drill = Drill(tmp_path, cleanup)
        await drill.start()
        await drill.kill_replica(next(shares), "n1")
        await drill.kill_voter(next(shares), "follower")
        await drill.kill_replica(next(shares), "n2")
        await drill.kill_voter(next(shares), "leader")
        await drill.stop_model(next(shares))
        await drill.pause_job(next(shares))
        await drill.kill_job(next(shares))
        occurrences = await drill.operator.occurrences(JOB)

    assert drill.services.emails == {ticket: [0, 1] for ticket in range(TICKETS)}
    assert len(occurrences) == 2 * TICKETS
    assert {each.state for each in occurrences} == {"succeeded"}
    # Both deliveries of an event were answered with the same occurrence.
    assert sorted(drill.accepted.values()) == sorted([each.ref, each.ref] for each in occurrences)
    assert not {"RECORD_MISMATCH", "LIMIT_REACHED"} & set(drill.errors)
