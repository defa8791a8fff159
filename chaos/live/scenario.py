"""Loads scenarios: YAML files that each define a cluster, a workload and a list of faults.

The built-in scenarios are in these subdirectories of ``scenarios/``:

* ``election``: ``@agent.leader`` replicas under partitions, freezes and deploys.
* ``failover``: the same replicas with default settings, for measurements.
* ``regression``: fixed sequences of faults that must always pass.
* ``exploratory``: faults that are chosen by the seed, so that each run is different.
* ``single``: one kind of fault per scenario.
* ``smoke``: the example agents under faults.
* ``against``: only the load, for an external cluster.

Users can also run their own scenario files. A file has these keys:

.. code-block:: yaml

    about: The leader fails repeatedly.            # one sentence for the report
    duration: 40s                                  # how long faults are injected
    recovery: 10s                                  # time limit for recovering after that
    elections_max: 0                               # elections allowed after the first (default: no limit)
    standstill_max: 2s                             # longest allowed time without a commit (default: no limit)
    answered_percent_min: 95                       # requests that must get a response (default: no minimum)
    cluster: {nodes: 3, network: any}              # proxies, namespaces (if available), or any
    workload: {rate_per_s: 200}                    # the fields of chaos.live.workload.Workload
    agent: {command: python my_agent.py, jobs: my_jobs.yaml, effects: effects.jsonl}    # chaos.live.user_agents.Program
    election: {ttl_ms: 2000}                       # adds @agent.leader replicas; faults then run one at a time
    election: {family: 60}                         # they also share 60 elections, which must be even at the end
    poller: {messages: 1000}                       # like election, but the replicas run the guide's poller
    late_tries: 12                                 # clients whose unary tries are delayed; see chaos.tries
    faults:
      - {kind: kill, target: leader, at: 5s, lasts: 3s}          # once
      - {kind: isolate, target: leader, at: 12s, every: 8s, lasts: 4s}
      - {any_of: [pause, reset], target: random, every: 5s, lasts: 2s}   # chosen by the seed
      - {kind: hung-disk, at: 30s, lasts: 8s, expect: [new-leader]}      # see chaos.checking.expectations
      - {kind: bridge, at: 35s, during: rebalance}               # waits until the family's elections move

``python -m chaos live --faults`` lists the faults with their options and defaults.
"""

from __future__ import annotations

import difflib
import random
import re
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from chaos.history import Expectation
from chaos.live import faults
from chaos.live.election.replicas import ElectionPlan
from chaos.live.fault_kinds import SICKNESS_FAULTS
from chaos.live.poller.pollers import PollerPlan
from chaos.live.user_agents import Program
from chaos.live.workload import Workload
from sidecar.dev.errors import DevError
from sidecar.files import formats, yaml_nodes
from sidecar.text.durations import parse_duration, write_duration

SCENARIOS = Path(__file__).with_name("scenarios")
LISTS = ("election", "failover", "regression", "exploratory", "single", "smoke", "against")
STRIKES_MAX = 10_000


class ScenarioError(ValueError):
    """A scenario is missing or invalid. The message gives the location of the error and the allowed values."""


class Milliseconds(int):
    """A duration in milliseconds. Scenario files write it with a unit, such as ``90s`` or ``1m30s``."""


class ClusterShape(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: int = 3
    network: Literal["any", "proxies", "namespaces"] = "any"
    # Settings for every sidecar, with the names that the configuration file uses.
    settings: dict[str, str | int | bool] = {}


class FaultPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry in a scenario's list of faults. The fault occurs once at ``at``, or repeats if ``every`` is set."""

    kind: str = ""
    any_of: tuple[str, ...] = ()
    target: str = ""  # empty selects the fault's default target
    at: Milliseconds | None = None
    every: Milliseconds | None = None
    until: Milliseconds | None = None
    lasts: Milliseconds = Milliseconds(3_000)
    options: dict[str, int] = {}
    expect: tuple[Expectation, ...] = ()
    during: Literal["", "rebalance"] = ""

    def kinds(self) -> tuple[str, ...]:
        return self.any_of or (self.kind,)


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str = ""
    about: str
    duration: Milliseconds = Milliseconds(30_000)
    recovery: Milliseconds = Milliseconds(15_000)
    # The number of elections allowed after the first one. None means no limit.
    elections_max: int | None = None
    # The longest allowed time without a commit, and the percentage of requests that must get a response. The value 0
    # disables a check.
    standstill_max: Milliseconds = Milliseconds(0)
    answered_percent_min: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0
    cluster: ClusterShape = ClusterShape()
    workload: Workload = Workload()
    agent: Program | None = None  # the user's own agent, which runs in addition to the load
    election: ElectionPlan | None = None
    poller: PollerPlan | None = None
    late_tries: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    mistake: str = ""  # the mutant that this scenario must catch; see mutants.py
    faults: tuple[FaultPlan, ...] = ()

    @property
    def family_size(self) -> int:
        return self.election.family if self.election else 0

    def kinds(self) -> list[str]:
        """Return the names of all fault kinds that the scenario can inject."""
        return sorted({kind for plan in self.faults for kind in plan.kinds()})


class Strike(msgspec.Struct, frozen=True):
    """A fault that is scheduled for a specific time in a run."""

    at_ms: int
    kind: str
    target: str
    lasts_ms: int
    options: dict[str, int]
    expect: tuple[Expectation, ...] = ()
    during: str = ""


def strikes(scenario: Scenario, seed: int) -> list[Strike]:
    """Return all faults of a run in chronological order. The same seed gives the same list."""
    rng = random.Random(seed)
    found = []
    for plan in scenario.faults:
        every_ms = plan.every or 0
        at_ms = plan.at if plan.at is not None else every_ms
        end_ms = min(scenario.duration, plan.until or scenario.duration)
        while at_ms < end_ms:
            kind = rng.choice(plan.kinds())
            found.append(Strike(at_ms, kind, plan.target, plan.lasts, plan.options, plan.expect, plan.during))
            if not every_ms:
                break
            # Randomly chosen faults also get random intervals, so that they do not synchronize with periodic activity.
            at_ms += every_ms if plan.kind else rng.randint(every_ms // 2, every_ms * 3 // 2)
    return sorted(found, key=lambda strike: strike.at_ms)


def built_in() -> dict[str, Path]:
    """Return the paths of the built-in scenarios, by name."""
    return {path.stem: path for folder in LISTS for path in sorted((SCENARIOS / folder).glob("*.yaml"))}


def find(name: str) -> Scenario:
    """Load a scenario by name or file path. Raise ``ScenarioError`` if it is missing or invalid."""
    path = built_in().get(name) or Path(name)
    if not path.is_file():
        near = difflib.get_close_matches(name, built_in(), n=2)
        hint = f"; did you mean {' or '.join(near)}?" if near else ""
        raise ScenarioError(f"no scenario or file is named {name}{hint} (--list shows the built-in scenarios)")
    return parse(path.read_bytes(), path)


def parse(content: bytes, path: Path) -> Scenario:
    """Parse a scenario file. Raise ``ScenarioError`` with the line or field that is invalid."""
    documents, problems = formats.documents(content)
    if problems:
        raise ScenarioError("\n".join(f"{path}:{problem.line}: {problem}" for problem in problems))
    if len(documents) != 1:
        raise ScenarioError(f"{path}: {len(documents)} documents; a scenario file must contain exactly one")
    try:
        scenario = msgspec.convert(yaml_nodes.value(documents[0]), Scenario, dec_hook=_decode)
    except (msgspec.ValidationError, yaml_nodes.YamlError) as error:
        raise ScenarioError(f"{path}:{_line(documents[0], str(error))}: {_simplify_error(str(error))}") from None
    if problem := _problem(scenario):
        raise ScenarioError(f"{path}: {problem}")
    return msgspec.structs.replace(scenario, name=scenario.name or path.stem)


def _decode(kind: type, value: Any) -> Any:
    if kind is Milliseconds:
        return Milliseconds(parse_duration(str(value)))
    raise NotImplementedError(kind)


def _problem(scenario: Scenario) -> str:
    """Check the rules that types cannot express. Return the first violation, or "" if there is none."""
    if scenario.cluster.nodes not in (1, 3, 5, 7):
        return f"cluster.nodes is {scenario.cluster.nodes}; allowed: 1, 3, 5 or 7"
    if scenario.election and scenario.poller:
        return "election and poller both add replicas; keep one of them"
    if bool(scenario.family_size) != any(plan.during for plan in scenario.faults):
        return "election: {family: 60} and a partition with during: rebalance need each other; add the missing one"
    for number, plan in enumerate(scenario.faults):
        place = f"faults[{number}]"
        if bool(plan.kind) == bool(plan.any_of):
            return f"{place} needs either kind or any_of"
        if plan.at is None and not plan.every:
            return f"{place} needs a time: at, every, or both"
        if (plan.at or plan.every or 0) >= scenario.duration:
            return f"{place} would start after the run ends: duration is {write_duration(scenario.duration)}"
        if "sessions-kept" in plan.expect and scenario.workload.plain_clients:
            return f"{place}: plain clients abandon sessions; for sessions-kept, add workload: {{plain_clients: 0}}"
        for kind in plan.kinds():
            if kind == "large-steps" and not scenario.election:
                return f"{place}: {kind} needs replicas; add election: {{ttl_ms: 15000}}"
            if kind in SICKNESS_FAULTS and not (scenario.election and scenario.election.heartbeat_ms):
                return f"{place}: {kind} needs replicas with heartbeats; add election: {{heartbeat_ms: 2000}}"
            if kind in SICKNESS_FAULTS and (plan.target or scenario.cluster.nodes == 1):
                return f"{place}: {kind} takes no target, and needs at least 3 nodes"
            try:
                faults.resolve_options(kind, plan.options)
                faults.check_target(kind, plan.target, scenario.cluster.nodes)
            except DevError as error:
                return f"{place}: {error}"
        if plan.every and scenario.duration // plan.every > STRIKES_MAX:
            return f"{place} repeats more than {STRIKES_MAX} times; increase 'every'"
    return ""


def _line(node: yaml_nodes.Node, error: str) -> int:
    """Return the line number of the field that a validation error names, or else of its closest parent."""
    place = re.search(r"`\$(.*?)`", error)
    unknown = re.search(r"unknown field `(.*?)`", error)
    steps = re.findall(r"\.([^.\[]+)|\[(\d+)\]", place[1] if place else "")
    if unknown:
        steps.append((unknown[1], ""))
    line = node.line
    for name, number in steps:
        if isinstance(node, yaml_nodes.Mapping) and name in node.entries:
            line = node.entries[name].line
            node = node.entries[name].value
        elif isinstance(node, yaml_nodes.Items) and number:
            node = node.items[int(number)]
            line = node.line
    return line


def _simplify_error(error: str) -> str:
    return error.replace("Object ", "this mapping ").replace("`$.", "`").replace("`$`", "the top level")
