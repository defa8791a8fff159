"""The simulator itself: the node is clean in it, a seed is a run, the checkers bite."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from chaos.sim import campaign
from chaos.sim.campaign import EXIT_CLEAN, EXIT_CODE, EXIT_LIVENESS, EXIT_SAFETY, EXIT_USAGE, pick_worst_status
from chaos.sim.profiles import PROFILES, Shape
from chaos.sim.simulation import Outcome, simulate
from chaos.sim.world.images import LogImage
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.world import World
from sidecar.consensus.ports import Entry


def report(outcome: Outcome) -> str:
    found = "; ".join(f"{violation.kind} at {violation.host}: {violation.text}" for violation in outcome.violations)
    return f"{found}\npython -m chaos sim --profile {outcome.profile} --seed {outcome.seed} -v"


# ---- ours is clean, and was really tried ---------------------------------------------------------


def mark_for_lanes(name: str) -> list[pytest.MarkDecorator]:
    """Say which code a profile runs, so that a lane can leave out the profiles that its paths cannot affect."""
    profile = PROFILES[name]
    if profile.shape.programs or profile.shape.application in ("effects", "election", "slow-hosts"):
        return [pytest.mark.real_client]
    return [pytest.mark.raft_only] if profile.shape.application == "register" and not profile.fully_random else []


@pytest.mark.sim
@pytest.mark.parametrize("profile", [pytest.param(name, marks=mark_for_lanes(name)) for name in PROFILES])
def test_short_campaign_has_no_violations(profile: str) -> None:
    for seed in range(10):
        outcome = simulate(profile, seed)
        assert not outcome.violations, report(outcome)
        assert outcome.acks > 0, f"seed {seed}: a run in which nothing is acknowledged proves nothing"


@pytest.mark.sim
@pytest.mark.gate
@pytest.mark.parametrize(
    "profile", ["core", "effects", "jobs", "kill9", "power", "restore", "sealed", "swarm", "upgrade"]
)
def test_one_more_seed_has_no_violations(profile: str) -> None:
    outcome = simulate(profile, 10)
    assert not outcome.violations, report(outcome)
    assert outcome.acks > 0


@pytest.mark.sim
def test_campaign_reaches_risky_situations() -> None:
    """A simulation that never truncates, installs or loses anything would be clean for the wrong reason."""
    reached: dict[str, int] = {}
    for profile, seeds in (("snapcrash", 7), ("kill9", 4), ("power", 4), ("wipe", 4), ("slow", 2), ("stale", 2)):
        for seed in range(seeds):
            for what, count in simulate(profile, seed).reached.items():
                reached[what] = reached.get(what, 0) + count
    wanted = [
        "conflicting entries truncated",
        "connection replaced",
        "crash",
        "crash with power cut",
        "empty node admitted as a voter",
        "killed inside after the sync",
        "killed inside before the sync",
        "killed inside within the sync",
        "killed inside append",
        "killed inside snapshot: temporary file",
        "leader replaced",
        "log compacted",
        "log replaced by a snapshot",
        "queued changes lost",
        "queued changes survived",
        "resume after a pause",
        "silence noticed",
        "snapshot received from a peer",
    ]
    assert [what for what in wanted if what not in reached] == []


# ---- each checker bites --------------------------------------------------------------------------


def checkers() -> Checkers:
    return World(0, Shape()).checkers


def image(*terms: int) -> LogImage:
    content = LogImage()
    content.entries = [Entry(index, term, b"x") for index, term in enumerate(terms, start=1)]
    return content


def _two_leaders(c: Checkers) -> None:
    c.on_leader("n1", 3, None)
    c.on_leader("n2", 3, None)


def _two_commands_in_one_place(c: Checkers) -> None:
    c.check_log_entry("n1", 5, 2, b"a", 1)
    c.check_log_entry("n2", 5, 2, b"b", 1)


def _two_pasts(c: Checkers) -> None:
    c.check_log_entry("n1", 5, 2, b"a", 1)
    c.check_log_entry("n2", 5, 2, b"a", 2)


def _a_leader_without_a_committed_entry(c: Checkers) -> None:
    c.on_apply("n1", 3, 1, 1, b"a", None)
    c.on_leader("n2", 2, image(1, 1))


def _another_entry_applied(c: Checkers) -> None:
    c.on_apply("n1", 3, 1, 1, b"a", None)
    c.on_apply("n2", 3, 2, 2, b"b", None)


def _applied_again(c: Checkers) -> None:
    c.on_apply("n1", 3, 1, 1, b"a", None)
    c.on_apply("n1", 3, 1, 1, b"a", None)


def _a_snapshot_takes_the_state_back(c: Checkers) -> None:
    c.on_apply("n1", 3, 1, 1, b"a", None)
    c.on_restore("n1", 2)


def _acknowledged_at_two_places(c: Checkers) -> None:
    c.on_acknowledge("n1", 7, 3)
    c.on_acknowledge("n1", 7, 4)


def _a_minority(c: Checkers) -> None:
    c.check_quorum("n1", 3, copies=1, voters=3)


def _half_is_no_majority(c: Checkers) -> None:
    c.check_quorum("n1", 3, copies=2, voters=4)


def _a_read_of_the_past(c: Checkers) -> None:
    c.on_acknowledge("n1", 7, 3)
    c.read_answered("n2", c.read_floor(), 2)


def _reads_go_back(c: Checkers) -> None:
    c.read_answered("n1", 0, 5)
    c.read_answered("n2", c.read_floor(), 4)


def _states_differ(c: Checkers) -> None:
    c.check_state("n1", 3, "aa")
    c.check_state("n2", 3, "bb")


def _sent_too_early(c: Checkers) -> None:
    c.on_send("n1", 1)


def _two_votes(c: Checkers) -> None:
    c.on_vote("n1", 2, 2, "n2")
    c.on_vote("n1", 2, 2, "n3")


def _the_term_goes_back(c: Checkers) -> None:
    c.on_vote("n1", 3, 2, None)


def _an_incarnation_again(c: Checkers) -> None:
    opened = image()
    opened.incarnation = 1
    c.store_opened("n1", opened)
    c.store_opened("n1", opened)


def _a_stop_without_a_reason(c: Checkers) -> None:
    c.on_stop("n1", "felt like it")


@pytest.mark.parametrize(
    ("history", "kind"),
    [
        (_two_leaders, "election-safety"),
        (_two_commands_in_one_place, "log-matching"),
        (_two_pasts, "log-matching"),
        (_a_leader_without_a_committed_entry, "leader-completeness"),
        (_another_entry_applied, "state-machine-safety"),
        (_applied_again, "applied-order"),
        (_a_snapshot_takes_the_state_back, "applied-order"),
        (_acknowledged_at_two_places, "acked-lost"),
        (_a_minority, "commit-without-quorum"),
        (_half_is_no_majority, "commit-without-quorum"),
        (_a_read_of_the_past, "stale-read"),
        (_reads_go_back, "stale-read"),
        (_states_differ, "digest"),
        (_sent_too_early, "sent-before-durable"),
        (_two_votes, "double-vote"),
        (_the_term_goes_back, "double-vote"),
        (_an_incarnation_again, "incarnation"),
        (_a_stop_without_a_reason, "stopped"),
    ],
)
def test_bad_history_reports_expected_violation(history: Callable[[Checkers], Any], kind: str) -> None:
    bad = checkers()
    history(bad)
    assert list(bad.violations) == [kind]


def test_good_history_has_no_violations() -> None:
    good = checkers()
    good.on_leader("n1", 1, image(1))
    good.check_log_entry("n1", 2, 1, b"a", 1)
    good.check_log_entry("n2", 2, 1, b"a", 1)
    good.on_vote("n1", 0, 1, "n1")
    good.on_vote("n1", 1, 1, "n1")
    good.on_apply("n1", 2, 1, 1, b"a", "aa")
    good.check_quorum("n1", 2, copies=2, voters=3)
    good.on_acknowledge("n1", 7, 2)
    good.on_acknowledge("n1", 7, 2)
    good.read_answered("n2", good.read_floor(), 2)
    good.on_crash("n1")
    good.on_apply("n1", 2, 1, 1, b"a", "aa")
    good.on_leader("n2", 2, image(1, 1))
    good.on_send("n1", 0)
    assert good.violations == {}


# ---- a seed is a run -----------------------------------------------------------------------------

_PROFILES = ("client", "core", "effects", "jobs", "jobs-clock", "kill9", "old-data", "relays", "restore", "snapcrash")
_PROFILES += ("sealed-damage",)
_PROGRAM = f"""
from chaos.sim.simulation import simulate
for profile in {_PROFILES!r}:
    print(profile, simulate(profile, 4).digest)
"""


def _run_with(hash_seed: str) -> str:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-c", _PROGRAM]
    limit_s = 60 * len(_PROFILES)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=limit_s)
    return done.stdout


@pytest.mark.sim
def test_run_does_not_depend_on_python_hash_seed() -> None:
    one = _run_with("1")
    two = _run_with("4242")
    assert one == two
    here = "".join(f"{profile} {simulate(profile, 4).digest}\n" for profile in _PROFILES)
    assert one == here, "a run depends on what ran before it in the same process"


@pytest.mark.gate
def test_different_seeds_give_different_runs() -> None:
    assert simulate("net", 1).digest != simulate("net", 2).digest


# ---- the command line ----------------------------------------------------------------------------


def test_the_worst_finding_decides_the_status() -> None:
    assert pick_worst_status([]) == pick_worst_status([EXIT_CLEAN]) == EXIT_CLEAN
    assert pick_worst_status([EXIT_LIVENESS, EXIT_CLEAN]) == EXIT_LIVENESS
    assert pick_worst_status([EXIT_LIVENESS, EXIT_CODE]) == EXIT_CODE
    assert pick_worst_status([EXIT_CODE, EXIT_SAFETY, EXIT_LIVENESS]) == EXIT_SAFETY


@pytest.mark.gate
def test_clean_campaign_reports_no_violations(capsys: pytest.CaptureFixture[str]) -> None:
    assert campaign.main(["--profile", "quiet", "--seeds", "0-1", "--jobs", "1"]) == EXIT_CLEAN
    assert "seeds 2, violations: none" in capsys.readouterr().out


@pytest.mark.sim
def test_failing_seed_prints_reproduction_command(capsys: pytest.CaptureFixture[str]) -> None:
    mistake = ["--mutant", "grant-to-a-dead-waiter", "--profile", "core"]
    assert campaign.main([*mistake, "--seeds", "0-19", "--no-shrink"]) == EXIT_SAFETY
    output = capsys.readouterr().out
    assert "violates a guarantee (granted-to-dead)" in output
    assert re.search(r"python -m chaos sim --profile core --seed \d+ .*--mutant grant-to-a-dead-waiter", output)


@pytest.mark.gate
def test_verbose_trace_describes_key_events(capsys: pytest.CaptureFixture[str]) -> None:
    campaign.main(["--profile", "kill9", "--seed", "0", "-v"])
    output = capsys.readouterr().out
    for words in ("boots (life 1)", "leads term", "fault", "Append after", "all faults end", "converged"):
        assert words in output


@pytest.mark.parametrize(
    "arguments",
    [
        ["--profile", "nonsense"],
        ["--seeds", "a-b"],
        ["--seeds", "9-3"],
        ["--nonsense"],
    ],
)
def test_invalid_arguments_are_usage_error(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        campaign.main(arguments)
    assert stop.value.code == EXIT_USAGE
    assert "error" in capsys.readouterr().err
