"""Scenarios as files: those of the suite are sound, a seed draws the same faults, a mistake is named by its line."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.live import faults, scenario
from chaos.live.launcher import EQUIPMENT
from chaos.live.mutants import LIVE_MUTANTS
from chaos.live.scenario import ScenarioError, built_in, find, parse, strikes
from chaos.sim.mutants import MUTANTS

PATH = Path("mine.yaml")


@pytest.mark.process  # the first call of `faults.equipment` starts a process that probes the machine
@pytest.mark.parametrize("name", built_in())
def test_built_in_scenarios_are_valid(name: str) -> None:
    found = find(name)
    # What is for the cluster of somebody else breaks nothing.
    alone = built_in()[name].parent.name == "against"
    assert found.about and bool(found.faults) != alone
    assert bool(strikes(found, 1)) != alone
    for plan in found.faults:
        for kind in plan.kinds():
            assert set(plan.options) <= set(faults.find(kind).options)
    assert set(faults.equipment(found.kinds())) <= set(EQUIPMENT)


def test_each_single_fault_scenario_has_its_own_mutant() -> None:
    found = [find(name).mistake for name, path in built_in().items() if path.parent.name == "single"]
    assert len(set(found)) == len(found)
    assert set(LIVE_MUTANTS) <= set(found) <= {*LIVE_MUTANTS, *MUTANTS}


def test_scenario_durations_are_parsed_with_units() -> None:
    found = parse(b"{about: x, duration: 1m30s, faults: [{kind: kill, at: 500ms}]}", PATH)
    assert (found.name, found.duration, strikes(found, 0)[0].at_ms) == ("mine", 90_000, 500)


def test_repeating_fault_fires_until_its_end_time() -> None:
    found = parse(b"{about: x, duration: 10s, faults: [{kind: kill, at: 1s, every: 2s, until: 6s}]}", PATH)
    assert [strike.at_ms for strike in strikes(found, 0)] == [1_000, 3_000, 5_000]


def test_seed_determines_the_fault_sequence() -> None:
    found = parse(b"{about: x, duration: 60s, faults: [{any_of: [kill, pause, reset], every: 3s}]}", PATH)
    assert strikes(found, 4) == strikes(found, 4)
    assert strikes(found, 4) != strikes(found, 5)
    assert {strike.kind for strike in strikes(found, 4)} == {"kill", "pause", "reset"}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("about: x\nduration: soon\n", "mine.yaml:2: 'soon' is not a number with its unit"),
        (
            "about: x\nfaults:\n  - kind: kill\n    at: 1s\n    lastz: 3s\n",
            "mine.yaml:5: this mapping contains unknown field",
        ),
        ("about: x\nworkload:\n  rate_per_s: -1\n", "mine.yaml:3: "),
        ("about: x\nabout: y\n", "mine.yaml:2: key 'about' appears twice"),
        ("about: [\n", "mine.yaml:2: not YAML"),
        ("", "mine.yaml: 0 documents"),
        ("about: x\ncluster: {nodes: 4}\n", "cluster.nodes is 4; allowed: 1, 3, 5 or 7"),
        ("about: x\nfaults: [{at: 1s}]\n", "faults[0] needs either kind or any_of"),
        ("about: x\nfaults: [{kind: kill}]\n", "faults[0] needs a time"),
        ("about: x\nfaults: [{kind: leader-waits, at: 1s}]\n", "needs replicas with heartbeats"),
        ("about: x\nelection: {family: 20}\n", "need each other"),
        ("about: x\nfaults: [{kind: isolate, at: 1s, during: rebalance}]\n", "need each other"),
        ("about: x\nelection: {heartbeat_ms: 900}\nfaults: [{kind: worker-fails, at: 1s, target: n1}]\n", "no target"),
        ("about: x\nfaults: [{kind: kil, at: 1s}]\n", "unknown fault kil; did you mean kill?"),
        ("about: x\nfaults: [{kind: kill, at: 1s, target: leeder}]\n", "did you mean leader?"),
        ("about: x\nfaults: [{kind: kill, at: 1s, target: n4}]\n", "kill cannot target n4"),
        ("about: x\nduration: 5s\nfaults: [{kind: kill, at: 9s}]\n", "would start after the run ends"),
        ("about: x\nfaults: [{kind: latency, at: 1s, options: {latency_ms: -3}}]\n", "must be at least 0"),
        ("about: x\nfaults: [{kind: kill, at: 1s, options: {delay_ms: 3}}]\n", "kill has no option delay_ms"),
    ],
)
def test_scenario_error_names_its_location(text: str, said: str) -> None:
    with pytest.raises(ScenarioError) as refused:
        parse(text.encode(), PATH)
    assert said in str(refused.value)


def test_unknown_scenario_suggests_similar_name() -> None:
    with pytest.raises(ScenarioError, match="did you mean leader-lost"):
        find("leader-last")


def test_every_scenario_group_is_nonempty() -> None:
    assert {path.parent.name for path in built_in().values()} == set(scenario.LISTS)


@pytest.mark.parametrize(
    ("plan", "remedy"),
    [("kind: large-steps", "add election"), ("kind: hung-disk, expect: [sessions-kept]", "plain_clients: 0")],
)
def test_fault_names_the_setup_that_it_needs(plan: str, remedy: str) -> None:
    with pytest.raises(ScenarioError, match=remedy):
        parse(f"about: x\nfaults: [{{at: 1s, {plan}}}]".encode(), Path("x.yaml"))
