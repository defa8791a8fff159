"""Runs one scenario and returns its history.

The agents start, and faults are injected. Then all faults end, and the cluster must recover under load. Finally the
agents stop, and the cluster must release everything that they held. ``chaos.checking`` checks the resulting history.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from statistics import fmean

import msgspec

from chaos.history import Header, History, Writer, join, read_lines
from chaos.live import faults
from chaos.live.agents import Agents
from chaos.live.capacity import measure_max_rate
from chaos.live.cluster import Cluster
from chaos.live.election.replicas import Replicas
from chaos.live.election.store import FencedStore
from chaos.live.events import Events
from chaos.live.late_tries import send_late_tries
from chaos.live.observe import Observer, infer_faults
from chaos.live.poller.pollers import Pollers
from chaos.live.requests import Access
from chaos.live.scenario import Scenario, Strike, strikes
from chaos.live.schedule import AgentsError
from chaos.live.user_agents import UserAgents
from chaos.tries.cases import SECOND_TENANT

PACKAGES = ("tenure-sidecar", "pysyncobj", "grpcio", "protobuf", "uvloop")
POLL_S = 0.1
# The load continues for at least this long after the last fault, so that the history shows the recovery.
AFTER_FAULTS_S = 2.0
# The time that the cluster may take, beyond a session's TTL, to remove the session and its resources.
LEFTOVER_MS = 5_000
# In an election, a fault outlasts the takeover by this time, so that an old leader that is still running shows.
AFTER_TAKEOVER_S = 0.2
# An election whose leader has crashed stays put for up to a minute, and the moves of a round follow.
REBALANCE_WITHIN_S = 100.0
# The shares must be even for this long, so that the last function has started.
EVEN_FOR_S = 2.0

Progress = Callable[[str], None]


@dataclass(frozen=True)
class ExternalCluster:
    """A cluster that the user runs and may inject faults into. ``addresses`` maps each node to its address."""

    addresses: Mapping[str, str]
    access: Access = field(default_factory=Access)

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(self.addresses)

    def address(self, node: str) -> str:
        return self.addresses[node]

    address_for_agents = address

    def pid(self, node: str) -> int:
        return 0


class Run:
    """One run of a scenario. It reports its progress as text through a callback."""

    def __init__(self, scenario: Scenario, seed: int, command: str, folder: Path, progress: Progress) -> None:
        """Prepare the run. ``command`` is the shell command that repeats it. ``folder`` is created for its files."""
        self._scenario = scenario
        self._seed = seed
        self._command = command
        self._folder = folder
        self._progress = progress
        self._started_us = time.monotonic_ns() // 1_000
        folder.mkdir()
        self._history_path = folder / "run.jsonl"
        self._writer = Writer(self._history_path, self._started_us)
        self._replicas: Replicas | Pollers | None = None
        self._unsettled_us = 0
        self._family_judged_us = 0

    async def on_local_cluster(self, network: str, load_percent: float = 0) -> History:
        """Start a local cluster, run the scenario on it, and return the history.

        If ``load_percent`` is not 0, measure the cluster's maximum throughput first, and use that percentage of it
        instead of the scenario's rate. Raise ``DevError`` or ``AgentsError`` if the scenario cannot run.
        """
        scenario = self._scenario
        tenants = {"tenants": f"{Access().tenant},{SECOND_TENANT}"} if scenario.late_tries else {}
        cluster = Cluster(
            self._folder / "cluster",
            self._writer,
            size=scenario.cluster.nodes,
            network=network,
            settings={**tenants, **scenario.cluster.settings},
            equipment=faults.equipment(scenario.kinds()),
        )
        with contextlib.closing(self._writer):
            async with cluster, contextlib.AsyncExitStack() as stack:
                await cluster.until_ready()
                self._progress(f"{len(cluster.nodes)} sidecars are ready (network: {network})")
                if load_percent:
                    await self._measure(cluster, load_percent)
                addresses = {node: cluster.address(node) for node in cluster.nodes}
                if scenario.poller:
                    inbox = self._folder / "inbox"
                    self._replicas = Pollers(scenario.poller, addresses, inbox, self._writer, self._started_us)
                if scenario.election:
                    store = FencedStore(self._writer)
                    await stack.enter_async_context(await store.listen())
                    self._replicas = Replicas(scenario.election, addresses, store, self._writer, self._started_us)
                return await self._work(cluster, f"{len(cluster.nodes)} local sidecars (network: {network})")

    async def _measure(self, cluster: Cluster, load_percent: float) -> None:
        """Measure the cluster's maximum throughput, and set the workload's rate to ``load_percent`` of it."""
        addresses = {node: cluster.address(node) for node in cluster.nodes}
        highest = await measure_max_rate(addresses, self._scenario.workload, self._folder / "measuring")
        workload = msgspec.structs.replace(self._scenario.workload, rate_per_s=max(1, highest * load_percent / 100))
        self._scenario = msgspec.structs.replace(self._scenario, workload=workload)
        self._progress(f"maximum throughput: {highest:,.0f} operations/s; running at {workload.rate_per_s:,.0f}")

    async def on_external_cluster(self, cluster: ExternalCluster) -> History:
        """Run the load on an external cluster without injecting faults. Observed outages are recorded as faults."""
        with contextlib.closing(self._writer):
            history = await self._work(cluster, f"external cluster: {', '.join(cluster.addresses.values())}")
        history.faults = sorted(infer_faults(history.samples), key=lambda fault: fault.from_us)
        return history

    async def _work(self, cluster: Cluster | ExternalCluster, about: str) -> History:
        local = isinstance(cluster, Cluster)
        self._writer.write(self._header(cluster.nodes, about, local))
        access = cluster.access if isinstance(cluster, ExternalCluster) else Access()
        addresses = {node: cluster.address(node) for node in cluster.nodes}
        observer = Observer(addresses, self._writer, pid=cluster.pid, credentials=access.credentials())
        program = self._scenario.agent
        user_agents = UserAgents(program, self._folder, access) if program else None
        if user_agents:
            await user_agents.prepare(addresses[cluster.nodes[0]])
        agents = Agents(
            {node: cluster.address_for_agents(node) for node in cluster.nodes},
            self._scenario.workload,
            self._folder / "agents",
            started_us=self._started_us,
            seed=self._seed,
            access=access,
            user_agents=user_agents,
            replicas=self._replicas,
        )
        jobs = {job.name for job in user_agents.definitions} if user_agents else ()
        events = Events(
            list(addresses.values()), access, self._writer, self._wall_ms_at_zero(), only_ours=not local, jobs=jobs
        )
        observer.start()
        events.start()
        try:
            async with agents:
                self._progress(f"{len(agents.names())} agent processes are running")
                if isinstance(cluster, Cluster):
                    injector = faults.Faults(cluster, observer, agents, self._writer, seed=self._seed)
                    async with send_late_tries(addresses, self._scenario.late_tries, self._writer, self._seed):
                        await self._inject_faults(injector, agents, observer, events)
                else:
                    await _work_for(agents, self._scenario.duration / 1_000)
                self._progress("stopping the agents")
            if agents.unanswered:
                self._progress(f"cannot read the outcomes of the occurrences from the cluster: {agents.unanswered}")
            if local:
                await self._wait_for_cleanup(observer)
        finally:
            await observer.stop()
            await events.stop()
        history = join([*read_lines(self._history_path), *agents.records()])
        history.header = msgspec.structs.replace(
            history.header,
            cpu_load=fmean(observer.cpu_loads),
            unsettled_us=self._unsettled_us,
            family_judged_us=self._family_judged_us,
        )
        if program and not history.effects:
            self._progress(f"your agent recorded no effects in {program.effects}")
        passed, output = await user_agents.check() if user_agents else (True, "")
        if output:
            self._progress(f"check output: {output}")
        if not passed:
            history.header = msgspec.structs.replace(history.header, failed_check=output)
        return history

    async def _inject_faults(self, injector: faults.Faults, agents: Agents, observer: Observer, events: Events) -> None:
        """Inject each fault at its scheduled time. Then end all faults and wait for the cluster to recover."""
        began_s = time.monotonic()
        planned = strikes(self._scenario, self._seed)
        for number, strike in enumerate(planned):
            await _work_for(agents, began_s + strike.at_ms / 1_000 - time.monotonic())
            if not await self._settle_election(agents):
                break
            if strike.during:
                await _wait_for_offer(agents, events)
            async with self._send_messages(agents, faults_left=len(planned) - number):
                await self._strike(injector, agents, strike)
        await _work_for(agents, began_s + self._scenario.duration / 1_000 - time.monotonic())
        await injector.heal()
        self._progress("all faults ended; waiting for recovery")
        healed_s = time.monotonic()
        await _work_for(agents, AFTER_FAULTS_S)
        # Wait one second beyond the recovery limit, so that the history shows which nodes missed it.
        late_s = healed_s + self._scenario.recovery / 1_000 + 1
        while time.monotonic() < late_s and not all(each.ready for each in observer.latest.values()):
            await _work_for(agents, POLL_S)
        await self._settle_election(agents)
        if isinstance(self._replicas, Pollers):
            self._replicas.send_burst(faults_left=0)
            await self._work_until(agents, self._replicas.have_finished)
        if self._scenario.family_size:
            self._progress("waiting for the family's shares to become even")
            await _wait_for_even_shares(agents)
            self._family_judged_us = self._writer.now_us()

    async def _strike(self, injector: faults.Faults, agents: Agents, strike: Strike) -> None:
        leader = agents.holder() if self._replicas else ""
        fault = await injector.strike(
            strike.kind, strike.target, lasting_s=strike.lasts_ms / 1_000, options=strike.options, expect=strike.expect
        )
        self._progress(fault.about)
        if self._replicas:
            await _wait_for_takeover(agents, leader, strike.lasts_ms / 1_000)
            await injector.heal()

    @contextlib.asynccontextmanager
    async def _send_messages(self, agents: Agents, faults_left: int) -> AsyncIterator[None]:
        """If the scenario has a poller, start the block while it is busy with a burst, and keep its messages coming."""
        with contextlib.ExitStack() as stack:
            if isinstance(self._replicas, Pollers):
                self._replicas.send_burst(faults_left)
                await self._work_until(agents, self._replicas.has_reached_burst)
                stack.callback(asyncio.create_task(self._replicas.send_steadily()).cancel)
            yield

    async def _work_until(self, agents: Agents, condition: Callable[[], bool]) -> None:
        """Wait for at most the scenario's recovery time. The checker reports what is then unfinished."""
        late_s = time.monotonic() + self._scenario.recovery / 1_000
        while not condition() and time.monotonic() < late_s:
            await _work_for(agents, POLL_S)

    async def _settle_election(self, agents: Agents) -> bool:
        """Wait until one replica leads and the others queue, so that each failover has one cause.

        Return False if that has ever taken longer than the scenario allows.
        """
        late_s = time.monotonic() + self._scenario.recovery / 1_000
        while self._replicas and not self._unsettled_us and not await self._replicas.are_settled():
            if time.monotonic() > late_s:
                self._unsettled_us = self._writer.now_us()
            await _work_for(agents, POLL_S)
        return not self._unsettled_us

    async def _wait_for_cleanup(self, observer: Observer) -> None:
        for _ in range(round((self._leftover_ms() / 1_000 + 1) / POLL_S)):
            if not any(each.sessions for each in observer.latest.values()):
                return
            await asyncio.sleep(POLL_S)

    def _leftover_ms(self) -> int:
        return max(self._scenario.workload.ttl_ms, self._election_ttl_ms()) + LEFTOVER_MS

    def _election_ttl_ms(self) -> int:
        plan = self._scenario.election or self._scenario.poller
        return plan.ttl_ms if plan else 0

    def _wall_ms_at_zero(self) -> float:
        return time.time() * 1_000 - (time.monotonic_ns() // 1_000 - self._started_us) / 1_000

    def _header(self, nodes: tuple[str, ...], about: str, local: bool) -> Header:
        """Build the history's header.

        For an external cluster, the header sets no time limits for recovery or for the cleanup of sessions. The suite
        does not know when that cluster's faults end, or which other clients use it.
        """
        return Header(
            scenario=self._scenario.name,
            about=self._scenario.about,
            command=self._command,
            seed=self._seed,
            started_wall_ms=int(self._wall_ms_at_zero()),
            started_us=self._started_us,
            nodes=nodes,
            cluster=about,
            versions={package: version(package) for package in PACKAGES},
            settings=msgspec.json.decode(msgspec.json.encode(self._scenario, enc_hook=int)),
            recovery_ms_max=int(self._scenario.recovery) if local else 0,
            leftover_ms_max=self._leftover_ms() if local else 0,
            elections_max=self._scenario.elections_max,
            standstill_ms_max=int(self._scenario.standstill_max),
            answered_percent_min=self._scenario.answered_percent_min,
            election_ttl_ms=self._election_ttl_ms(),
            family_size=self._scenario.family_size,
            cpus=os.cpu_count() or 1,
        )


async def _wait_for_takeover(agents: Agents, leader: str, seconds: float) -> None:
    """Wait until a replica other than ``leader`` leads, but for at most ``seconds``."""
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s and agents.holder() in ("", leader):
        await _work_for(agents, POLL_S)
    await _work_for(agents, AFTER_TAKEOVER_S)


async def _wait_for_offer(agents: Agents, events: Events) -> None:
    """Wait until the next leader in the family is asked to step down. The checker reports if none is."""
    offers = events.offers
    end_s = time.monotonic() + REBALANCE_WITHIN_S
    while time.monotonic() < end_s and events.offers == offers:
        await _work_for(agents, POLL_S)


async def _wait_for_even_shares(agents: Agents) -> None:
    started_s = uneven_s = time.monotonic()
    while time.monotonic() < min(uneven_s + EVEN_FOR_S, started_s + REBALANCE_WITHIN_S):
        await _work_for(agents, 5 * POLL_S)
        if not await agents.replicas.is_family_even():
            uneven_s = time.monotonic()


async def _work_for(agents: Agents, seconds: float) -> None:
    """Sleep while the agents work. Raise ``AgentsError`` if an agent exits unexpectedly."""
    end_s = time.monotonic() + seconds
    while (left_s := end_s - time.monotonic()) > 0:
        if problem := agents.problem():
            raise AgentsError(problem)
        await asyncio.sleep(min(left_s, POLL_S))
