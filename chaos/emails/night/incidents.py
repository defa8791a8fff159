"""Runs the incidents of a night, one after another.

New tickets keep every slot busy during an incident. Afterwards the tickets get time to finish unaided. Only then does
the operator look, and settle the emails in doubt from the mail server's log.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import shlex
import time
from collections.abc import AsyncIterator, Callable, Coroutine

import tenure

from chaos.emails.night.agent import JOB, SLOTS
from chaos.emails.night.deployment import GRACE_S, Deployment, until_stopping
from chaos.emails.night.plan import Incident, Size, ticket_of
from chaos.emails.night.servers import NightServers
from chaos.emails.night.verdict import Night, Outcome
from chaos.emails.on_call import follow_advice, read_advice
from chaos.emails.receipts.incidents import UNFINISHED
from chaos.emails.shell import Shell
from sidecar.dev.cluster import NODES
from sidecar.dev.errors import DevError
from sidecar.dev.processes import Process
from sidecar.dev.state_dir import StateDir

# More than the slots, because stopping replicas still hold some tickets.
OPEN_TICKETS = 2 * SLOTS * len(NODES)
# The agents' sessions have the default TTL of 15 s.
BEYOND_TTL_S = 20.0
# A hold that lasts this long after all other work has ended needs a person.
PATIENCE_S = 30.0
POLL_S = 0.5
WAIT_MAX_S = 180
HISTORY = 1_000
DEFINITIONS = {
    "budgets": [{"name": "support", "usd": "50/month"}],
    "jobs": [
        {
            "name": JOB,
            "owner": "support",
            "runbook_url": "https://example.org/runbooks/tickets",
            "schedule": "manual",
            "overlap_policy": "allow",
            "concurrent_max": OPEN_TICKETS,
            "history_count": HISTORY,
            "budget": "support",
        }
    ],
}


async def run_night(folder: StateDir, size: Size, seed: int, languages: str) -> Night:
    servers = NightServers(seed)
    night = Night(emails=servers.emails, charges=servers.charges, abandoned=servers.abandoned)
    file = folder.root / "tickets.yaml"
    file.write_text(json.dumps(DEFINITIONS))
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(servers.listening())
        deployment = Deployment(folder, languages, servers.agent_arguments, size.finish_timeout)
        await stack.enter_async_context(deployment.running())
        addresses = deployment.cluster.addresses
        shell = Shell(addresses, stack.enter_context(folder.log("operator").open("w")))
        await shell.tenure(f"job apply -f {shlex.quote(str(file))}")
        # The client warns of each sidecar that the scenario stops, which would clutter the report.
        handler = logging.StreamHandler(stack.enter_context(folder.log("client").open("w")))
        logging.getLogger("tenure").addHandler(handler)
        stack.callback(logging.getLogger("tenure").removeHandler, handler)
        client = await stack.enter_async_context(tenure.connect(addresses, ttl_ms=60_000, timeout=WAIT_MAX_S))
        try:
            await Incidents(night, size, deployment, servers, shell, client).run()
        except* (DevError, tenure.TenureError) as errors:
            night.problems += [f"the night did not finish: {error}" for error in errors.exceptions]
        night.problems += deployment.crashes
        night.problems += [f"{each} did not exit within {GRACE_S:.0f} s of SIGTERM" for each in deployment.overdue]
    for name, entries in (("mail", servers.emails), ("model", servers.charges)):
        folder.log(name).write_text("".join(f"{json.dumps(entry._asdict())}\n" for entry in entries))
    return night


class Incidents:
    def __init__(
        self,
        night: Night,
        size: Size,
        deployment: Deployment,
        servers: NightServers,
        shell: Shell,
        client: tenure.Client,
    ) -> None:
        self._night = night
        self._size = size
        self._deployment = deployment
        self._sidecars = deployment.cluster.nodes
        self._servers = servers
        self._shell = shell
        self._client = client
        self._numbers = itertools.count(1)
        # Both describe the current incident. The tickets are keyed by the refs of their occurrences.
        self._outcome = Outcome()
        self._tickets: dict[str, str] = {}

    async def run(self) -> None:
        await self._go_through(Incident.DEPLOYS, self._deploy)
        await self._go_through(Incident.RESTART, self._restart_sidecars)
        await self._go_through(Incident.PROVIDER, self._fail_provider)
        await self._go_through(Incident.SIDECAR_DOWN, self._lose_sidecar)
        await self._go_through(Incident.CLUSTER_DOWN, self._lose_cluster)
        await self._go_through(Incident.KILL, self._kill_replica)

    async def _deploy(self) -> None:
        async with asyncio.TaskGroup() as group:
            for node in NODES * self._size.deploys:
                await asyncio.sleep(self._size.replica_interval_s)
                await self._catch_sending(node)
                group.create_task(self._note_hand_overs(self._deployment.replicas[node]))
                await self._deployment.replace_replica(node)

    async def _note_hand_overs(self, replica: Process) -> None:
        """Note which emails came before the end of a stopping replica's wait.

        The wait starts when the replica handles SIGTERM. On a busy machine, that can be a second after it was sent.
        """
        if await until_stopping(replica):
            await asyncio.sleep(self._size.finishing_s)
            self._night.stopped_at[replica.name] = len(self._servers.emails)

    async def _restart_sidecars(self) -> None:
        for node in NODES:
            await self._catch_sending(node)
            await self._sidecars[node].stop(GRACE_S)
            await self._deployment.start_sidecars(node)

    async def _fail_provider(self) -> None:
        async for _ in self._poll("a loop is under way"):
            if self._servers.open:
                break
        self._servers.outage = True
        await asyncio.sleep(self._size.outage_s)
        async for _ in self._poll("a request has failed"):
            if self._servers.errors:
                break
        self._servers.outage = False
        self._outcome.calls_hit = self._servers.errors

    async def _lose_sidecar(self) -> None:
        """Let a replica's effects return only after its session has expired."""
        node = NODES[0]
        async with self._mid_effect(node):
            await self._sidecars[node].kill()
            await asyncio.sleep(BEYOND_TTL_S)
        await self._deployment.start_sidecars(node)

    async def _lose_cluster(self) -> None:
        """Let the effects return while no sidecar can record them."""
        async with self._mid_effect(NODES[1]):
            self._outcome.calls_hit = len(self._servers.open)
            await asyncio.gather(*(sidecar.kill() for sidecar in self._sidecars.values()))
        await asyncio.sleep(BEYOND_TTL_S)
        await self._deployment.start_sidecars(*NODES)

    async def _kill_replica(self) -> None:
        node = NODES[2]
        async with self._mid_effect(node) as recipients:
            self._outcome.cut_off = recipients
            await self._deployment.replicas[node].kill()
        await self._deployment.start_replica(node)

    @contextlib.asynccontextmanager
    async def _mid_effect(self, node: str) -> AsyncIterator[set[str]]:
        """Keep each run of a node's replica inside an email, so that the mail server knows what a fault hits."""
        with self._servers.withholding(self._deployment.replicas[node].name):
            yield await self._catch_sending(node, SLOTS)

    async def _catch_sending(self, node: str, emails: int = 1) -> set[str]:
        """Wait until a node's replica has this many emails in flight. Count them as hit, and return the recipients."""
        replica = self._deployment.replicas[node].name
        async for _ in self._poll(f"{replica} is sending"):
            if len(recipients := self._servers.open_from(replica)) >= emails:
                break
        self._outcome.calls_hit += len(recipients)
        return recipients

    async def _go_through(self, incident: Incident, inject: Callable[[], Coroutine[None, None, None]]) -> None:
        print(f"  {incident}", flush=True)
        self._outcome = self._night.outcomes[incident] = Outcome()
        self._tickets = {}
        self._servers.effects_s = self._size.effects_s
        async with asyncio.TaskGroup() as group:
            injecting = group.create_task(inject())
            while not injecting.done():
                await self._add_tickets()
                await asyncio.sleep(POLL_S)
        self._servers.effects_s = (0,)  # The remaining emails meet no fault, so they need not be slow.
        await self._finish_unaided()
        await self._deployment.until_stopped()
        self._outcome.needed_person = set(self._outcome.states) - self._find("succeeded")
        if self._outcome.needed_person:
            advice = read_advice(await self._shell.tenure("job held -o wide"))
            await follow_advice(self._shell, advice, self._servers.has_delivered)
            await self._finish_unaided()
        (budget,) = json.loads(await self._shell.tenure("budget ls --json"))
        self._outcome.spent_micros = int(budget["uses"][0]["spent"])
        self._outcome.bill_micros = self._servers.bill_micros

    async def _add_tickets(self) -> None:
        await self._refresh()
        for _ in range(OPEN_TICKETS - len(self._find(*UNFINISHED))):
            ticket = f"ticket-{next(self._numbers)}"
            occurrence = await self._client.trigger_job(JOB, key=ticket, payload={"ticket": ticket})
            self._tickets[occurrence.ref] = ticket
            self._outcome.states[ticket] = occurrence.state

    async def _finish_unaided(self) -> None:
        cut_off = set(map(ticket_of, self._outcome.cut_off))
        busy_at = time.monotonic()
        async for _ in self._poll("the tickets have ended"):
            await self._refresh()
            if self._find(*UNFINISHED) or self._servers.open:
                busy_at = time.monotonic()
            elif self._find("unknown") <= cut_off or time.monotonic() > busy_at + PATIENCE_S:
                return

    async def _refresh(self) -> None:
        for occurrence in await self._client.occurrences(JOB, limit=HISTORY):
            if ticket := self._tickets.get(occurrence.ref):
                self._outcome.states[ticket] = occurrence.state
        self._outcome.seen_held |= self._find("unknown")

    def _find(self, *states: str) -> set[str]:
        return {ticket for ticket, state in self._outcome.states.items() if state in states}

    async def _poll(self, condition: str) -> AsyncIterator[None]:
        """Yield at short intervals. Raise DevError when the time is up or a process has crashed."""
        deadline = time.monotonic() + WAIT_MAX_S
        while time.monotonic() < deadline and not self._deployment.crashes:
            yield
            await asyncio.sleep(POLL_S)
        raise DevError(f"gave up waiting until {condition}")
