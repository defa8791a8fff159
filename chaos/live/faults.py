"""Injects faults into a cluster and its agents, records them in the history, and undoes them.

.. code-block:: python

    problem = missing("disk-full", "proxies")    # "", or why this machine cannot inject the fault
    cluster = Cluster(..., equipment=equipment(["disk-full"]))
    faults = Faults(cluster, observer, agents, writer)
    await faults.strike("isolate", "leader", lasting_s=3)    # returns once injected; the fault ends after 3 s
    await faults.heal()                                      # ends all faults, and restores processes and links

``KINDS`` lists the available faults. A target is a comma-separated list of node names, agent names, or these words:

==================  ================================================================================================
``leader``          the current Raft leader
``follower``        a random node other than the leader
``holder``          the node of an agent that holds a lease or runs a job; in an election, of the leading replica
``post``            the node of the agent that holds the load's long-held lease (see ``post_ms`` in the workload)
``bystander``       a random node that is neither ``leader`` nor ``holder``
``minority``        as many random nodes as the cluster can lose without losing its majority
``majority``        enough random nodes to form a majority
``all``             every node
``random``          one random node
==================  ================================================================================================

For an agent fault, these words select the agents of those nodes, except that ``holder``, ``post`` and ``random`` select
a single agent. The target ``volunteer`` waits until an agent has written its name into the file ``{folder}/volunteer``.
"""

from __future__ import annotations

import asyncio
import contextlib
import difflib
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from chaos.history import Expectation, Fault, Writer
from chaos.live.cluster import Cluster
from chaos.live.fault_kinds import KINDS, Agents, Kind, Strike
from chaos.live.launcher import EQUIPMENT
from chaos.live.network import NETWORKS
from chaos.live.observe import Observer
from sidecar.dev.errors import DevError
from sidecar.dev.links import HEALTHY, Direction, LinkConditions

# FIND_S is how long to wait for a leader or holder before choosing a random target. VOLUNTEER_S is how long to wait for
# an agent to name itself as the target.
FIND_S = 5.0
VOLUNTEER_S = 60.0
POLL_S = 0.02
TARGET_WORDS = ("leader", "follower", "holder", "post", "bystander", "minority", "majority", "all", "random")
HELD_SUBJECTS = {"holder": "", "post": "lease/post"}  # what the agent of each target holds; "" means anything


def find(name: str) -> Kind:
    """Return the fault kind with this name. Raise ``DevError`` if there is none."""
    if name not in KINDS:
        near = difflib.get_close_matches(name, KINDS, n=2)
        hint = f"; did you mean {' or '.join(near)}?" if near else f"; available faults: {', '.join(sorted(KINDS))}"
        raise DevError(f"unknown fault {name}{hint}")
    return KINDS[name]


def missing(name: str, network: str) -> str:
    """Explain why this fault cannot be injected on this machine with this network. Return "" if it can."""
    kind = find(name)
    if problem := NETWORKS[network].UNSUPPORTED_FAULTS.get(name, ""):
        return f"{name} is not supported by the {network} network: {problem}"
    if problem := NETWORKS[network].missing():
        return f"the {network} network is unavailable on this machine: {problem}"
    if kind.equipment and not kind.otherwise and (problem := EQUIPMENT[kind.equipment].missing()):
        return f"{name} is unavailable on this machine: {problem}"
    return ""


def equipment(names: Iterable[str]) -> list[str]:
    """Return the node features (keys of ``EQUIPMENT``) that a cluster must be started with to support these faults."""
    kinds = [find(name) for name in names]
    return sorted({kind.equipment for kind in kinds if kind.equipment and not _uses_fallback(kind)})


def _uses_fallback(kind: Kind) -> bool:
    return bool(kind.otherwise and EQUIPMENT[kind.equipment].missing())


def resolve_options(name: str, options: Mapping[str, str | int]) -> dict[str, int]:
    """Return a fault's options with defaults filled in. Raise ``DevError`` for an unknown option or invalid value."""
    resolved = dict(known := find(name).options)
    for option, value in options.items():
        if option not in known:
            allowed = f"its options are {', '.join(known)}" if known else "it takes no options"
            raise DevError(f"{name} has no option {option}: {allowed}")
        if not isinstance(value, int):
            raise DevError(f"{option} of {name} is {value!r}: it must be a whole number")
        if value < 0 and option != "step_ms":  # only a clock step can be negative
            raise DevError(f"{option} of {name} is {value}: it must be at least 0")
        resolved[option] = value
    return resolved


def check_target(name: str, target: str, nodes: int) -> None:
    """Raise ``DevError`` if the target is invalid for a cluster of this size. Agent names are checked later."""
    names = [f"n{number}" for number in range(1, nodes + 1)]
    for word in filter(None, (word.strip() for word in target.split(","))):
        if word not in (*TARGET_WORDS, *names) and not (find(name).of_agents and word.startswith(("a", "volunteer"))):
            near = difflib.get_close_matches(word, (*TARGET_WORDS, *names), n=1)
            hint = f"; did you mean {near[0]}?" if near else ""
            raise DevError(f"{name} cannot target {word}: valid targets are {', '.join((*TARGET_WORDS, *names))}{hint}")


class Faults:
    """Injects faults, and tracks the active ones so that they can be undone."""

    def __init__(self, cluster: Cluster, observer: Observer, agents: Agents, writer: Writer, *, seed: int = 0) -> None:
        self._cluster = cluster
        self._observer = observer
        self._agents = agents
        self._writer = writer
        self._rng = random.Random(seed)
        self._number = 0
        self._conditions: dict[int, Mapping[Direction, LinkConditions]] = {}  # network conditions by fault number
        self._active: set[asyncio.Task[None]] = set()
        self._over = asyncio.Event()

    async def strike(
        self,
        name: str,
        target: str = "",
        *,
        lasting_s: float = 3.0,
        options: Mapping[str, str | int] | None = None,
        expect: tuple[Expectation, ...] = (),
    ) -> Fault:
        """Inject a fault and return once it is active. The fault ends automatically after ``lasting_s``.

        Raise ``DevError`` for an unknown fault, option or target.
        """
        kind = find(name)
        chosen = resolve_options(name, options or {})
        targets = await self._choose(kind, target or kind.target) if kind.target else []
        self._number += 1
        injected: asyncio.Future[Fault] = asyncio.get_running_loop().create_future()
        line = replace(self._describe(self._number, kind, targets, chosen), expect=expect)
        task = asyncio.create_task(self._run_fault(line, kind, targets, chosen, lasting_s, injected))
        self._active.add(task)
        either: list[asyncio.Future[Any]] = [task, injected]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if not injected.done():
            self._active.discard(task)
            await task  # raises the error that prevented the injection
        return injected.result()

    async def heal(self) -> None:
        """End all faults: restart or resume every node, resume every agent, and restore links, clocks and disks.

        If undoing a fault failed, raise that error after the cleanup.
        """
        self._over.set()
        results = await asyncio.gather(*self._active, return_exceptions=True)
        self._active.clear()
        self._over.clear()
        self._conditions.clear()
        await self._cluster.network.shape({})
        for each in self._cluster.equipment.values():
            await asyncio.gather(*(each.set(node, 0) for node in self._cluster.nodes))
        for name in self._agents.names():
            self._agents.resume(name)
        for node in self._cluster.nodes:
            self._cluster.resume(node)
            await self._cluster.start(node)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    async def _run_fault(
        self,
        line: Fault,
        kind: Kind,
        targets: Sequence[str],
        options: Mapping[str, int],
        lasting_s: float,
        injected: asyncio.Future[Fault],
    ) -> None:
        """Inject a fault, wait for its duration, and undo it. Record its start and end in the history."""
        number = line.number

        async def shape(conditions: Mapping[Direction, LinkConditions]) -> None:
            self._conditions[number] = conditions
            await self._cluster.network.shape(merge_conditions(self._conditions.values()))

        async with kind.strike(Strike(targets, self._cluster, self._agents, self._rng, shape), **options):
            self._writer.write(line)
            injected.set_result(line)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._over.wait(), 0 if kind.at_once else lasting_s)
        if number in self._conditions:
            await shape({})
            del self._conditions[number]
        self._writer.write(replace(line, until_us=self._writer.now_us()))

    def _describe(self, number: int, kind: Kind, targets: Sequence[str], options: Mapping[str, int]) -> Fault:
        leader = "" if kind.of_agents else self._observer.leader
        agents = self._agents.names()
        hit = targets if kind.of_agents else [name for name in agents if self._agents.node_of(name) in targets]
        names = ", ".join(f"{name} (leader)" if name == leader else name for name in targets)
        if len(targets) > 1 and set(targets) == set(self._cluster.nodes):
            names = "all nodes"
        return Fault(
            number=number,
            kind=kind.name,
            target=",".join(targets),
            from_us=self._writer.now_us(),
            about=kind.about.format(targets=names, **options) + f" ({kind.otherwise})" * _uses_fallback(kind),
            hit_leader=leader in targets,
            # If the targets hold both a job and a lease, `min` picks the job, because "job/" sorts first.
            hit_holder=min(filter(None, map(self._agents.holds, hit)), default=""),
        )

    # ---- target selection ------------------------------------------------------------------------------------------

    async def _choose(self, kind: Kind, target: str) -> list[str]:
        chosen: list[str] = []
        for word in target.split(","):
            if kind.of_agents:
                found = await self._agents_of(word.strip())
            else:
                found = await self._nodes_of(word.strip(), chosen)
            chosen += [name for name in found if name not in chosen]
        if not chosen:
            raise DevError(f"{kind.name} found no process that matches the target {target}")
        return chosen

    async def _agents_of(self, word: str) -> list[str]:
        names = self._agents.names()
        if word in names:
            return [word]
        if word == "all":
            return names
        if word == "standby":
            return [self._agents.replicas.first_standby]
        if word == "volunteer":
            return (await self._wait_for_name(lambda: self._agents.holder(word), VOLUNTEER_S)).split()
        if word in HELD_SUBJECTS and (holder := await self._wait_for_holder(word)):
            return [holder]
        if word in ("random", *HELD_SUBJECTS):
            return [self._rng.choice(names)] if names else []
        nodes = await self._nodes_of(word, [])
        return [name for name in names if self._agents.node_of(name) in nodes]

    async def _nodes_of(self, word: str, chosen: Sequence[str]) -> list[str]:
        nodes = list(self._cluster.nodes)
        rest = [node for node in nodes if node not in chosen]
        spare = (len(nodes) - 1) // 2
        if word in nodes:
            return [word]
        match word:
            case "leader":
                return [await self._wait_for_name(lambda: self._observer.leader) or self._rng.choice(rest)]
            case "follower":
                followers = [node for node in rest if node != self._observer.leader]
                return [self._rng.choice(followers)] if followers else []
            case "holder" | "post":
                holder = await self._wait_for_holder(word)
                return [self._agents.node_of(holder) if holder else self._rng.choice(rest)]
            case "bystander":
                busy = [*await self._nodes_of("holder", []), self._observer.leader]
                idle = [node for node in rest if node not in busy]
                return [self._rng.choice(idle)] if idle else []
            case "minority":
                return self._rng.sample(nodes, spare)
            case "majority":
                return self._rng.sample(nodes, len(nodes) - spare)
            case "all":
                return nodes
            case "random":
                return [self._rng.choice(rest)] if rest else []
        raise DevError(
            f"unknown target {word}: choose from {', '.join([*TARGET_WORDS, *nodes, *self._agents.names()])}"
        )

    async def _wait_for_holder(self, word: str) -> str:
        return await self._wait_for_name(lambda: self._agents.holder(HELD_SUBJECTS[word]))

    async def _wait_for_name(self, lookup: Callable[[], str], within_s: float = FIND_S) -> str:
        """Poll ``lookup`` until it returns a name. Return "" if that takes longer than ``within_s``."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + within_s
        while True:
            if (name := lookup()) or loop.time() > end_s:
                return name
            await asyncio.sleep(POLL_S)


def merge_conditions(all_conditions: Iterable[Mapping[Direction, LinkConditions]]) -> dict[Direction, LinkConditions]:
    """Combine the network conditions of several faults, using the worst value of each property in each direction."""
    worst: dict[Direction, LinkConditions] = {}
    for conditions in all_conditions:
        for direction, one in conditions.items():
            other = worst.get(direction, HEALTHY)
            rates = [rate for rate in (one.kbytes_per_s, other.kbytes_per_s) if rate]
            worst[direction] = LinkConditions(
                held=one.held or other.held,
                latency_ms=max(one.latency_ms, other.latency_ms),
                jitter_ms=max(one.jitter_ms, other.jitter_ms),
                kbytes_per_s=min(rates, default=0),
                loss_percent=max(one.loss_percent, other.loss_percent),
            )
    return worst
