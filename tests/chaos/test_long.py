"""``python -m chaos long``: its runs are valid commands with new seeds, and it names each one that has failed."""

import itertools
import shlex
from random import Random
from unittest import mock

import pytest

from chaos import long
from chaos.__main__ import main
from chaos.handlers import command as handlers
from chaos.handlers.checker import Verdict
from chaos.handlers.comparison import Outcome
from chaos.live import command as live
from chaos.live import scenario
from chaos.sim import campaign
from chaos.sim.profiles import PROFILES


def take_arguments(plan, count, seed=1):
    return [shlex.split(command)[1:] for command in itertools.islice(plan(Random(seed)), count)]


@pytest.mark.parametrize("plan", [long.plan_simulations, long.plan_handlers, long.plan_faults])
@pytest.mark.gate
def test_seed_determines_the_runs(plan):
    assert take_arguments(plan, 3) == take_arguments(plan, 3) != take_arguments(plan, 3, seed=2)


def test_every_profile_gets_its_turn():
    runs = map(campaign._parse, take_arguments(long.plan_simulations, len(PROFILES) // long.PROFILES_PER_RUN + 1))
    assert {name for options in runs for name in options.profiles} == set(PROFILES)


@pytest.mark.gate
def test_scenarios_of_every_group_get_their_turn():
    paths = scenario.built_in()
    runs = map(live.parse, take_arguments(long.plan_faults, len(paths)))
    assert {paths[options.scenarios[0]].parent.name for options in runs} == set(long.GROUPS)


@pytest.mark.parametrize(
    ("kind", "status"), [("needless hold", 0), ("violation", 1), ("wrong success", 1), ("no recovery", 1)]
)
def test_campaigns_of_handlers_allow_only_needless_holds(monkeypatch, kind, status):
    outcome = Outcome()
    outcome.verdicts[0] = Verdict(kind, "")
    monkeypatch.setattr(handlers, "run_campaign", lambda *_: outcome)
    monkeypatch.setattr(handlers, "gc", mock.Mock())
    for arguments in take_arguments(long.plan_handlers, len(long.CAMPAIGNS)):
        assert handlers.main(arguments) == status
    assert handlers.main([]) == 1


@pytest.mark.parametrize(("statuses", "worst"), [((0, 0, 0), 0), ((3, 1, 2), 1), ((0, 0, 3), 3), ((-9, 0, 0), 2)])
def test_failed_runs_are_printed_as_commands(monkeypatch, capsys, statuses, worst):
    call = mock.Mock(side_effect=statuses)
    monkeypatch.setattr(long.subprocess, "call", call)
    monkeypatch.setattr(long, "GROUPS", ("election",))
    assert main(["long", "--minutes", "0", "--seed", "7"]) == worst
    commands = [each.args[0][1:] for each in call.call_args_list]
    assert [command[2] for command in commands] == ["sim", "handlers", "live"]
    printed = capsys.readouterr().out.partition("runs failed\n")[2].splitlines()
    assert [shlex.split(line, comments=True)[1:] for line in printed] == list(itertools.compress(commands, statuses))


def test_fault_of_the_harness_is_not_a_violation(monkeypatch, capsys):
    monkeypatch.setattr(live, "_load_scenarios", mock.Mock(side_effect=KeyError("a bug")))
    assert main(["live"]) == 2
    assert "KeyError: 'a bug'" in capsys.readouterr().err
