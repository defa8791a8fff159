"""A seed that fails: told in plain words, with the shortest run that shows it, which is the same run anywhere."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.sim import campaign
from chaos.sim.mutants import apply_mutant
from chaos.sim.shrink import extract_trace, shrink
from chaos.sim.simulation import ALL, Part, simulate
from chaos.sim.world.guarantees import GUARANTEES
from tests.support.waiting import wait_until

MUTANT = "let-two-hold-one-lease"
PROFILE = "core"
SEED = 0
KIND = "two-holders"


@pytest.mark.sim
def test_shrunk_run_still_fails() -> None:
    with apply_mutant(MUTANT):
        whole = simulate(PROFILE, SEED)
        found = shrink(whole, KIND, seconds_max=5)
        assert found.size < (len(whole.faults), whole.clients, whole.virtual_us)
        assert found.outcome.faults == ()  # this mistake needs none
        again = simulate(PROFILE, SEED, part=found.part)
        assert again.violations == found.outcome.violations
        assert again.virtual_us == found.violation.at_us  # it ends there
        lines = extract_trace(found)
    assert len(lines) < 60
    assert KIND in lines[-1]
    assert any("lease granted" in line for line in lines)


@pytest.mark.sim
def test_printed_command_reproduces_the_failure(capsys: pytest.CaptureFixture[str]) -> None:
    status = campaign.main(["--profile", PROFILE, "--seed", str(SEED), "--mutant", MUTANT])
    told = capsys.readouterr().out
    assert status == campaign.EXIT_SAFETY
    assert f"expected: {GUARANTEES[KIND]}" in told
    command = re.search(r"this run: +python (.*)", told)
    assert command is not None, told
    happened = re.search(r"happened: (.*)", told)
    assert happened is not None
    for hash_seed in ("1", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        arguments = [sys.executable, *command[1].split()]
        done = subprocess.run(arguments, env=environment, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode == campaign.EXIT_SAFETY, done.stderr
        assert happened[0] in done.stdout


@pytest.mark.sim
def test_excluded_faults_are_not_injected() -> None:
    whole = simulate("kill9", 3)
    assert len(whole.faults) > 2
    assert simulate("kill9", 3, part=Part(faults=())).faults == ()
    assert simulate("kill9", 3, part=Part(faults=whole.faults[:1])).faults == whole.faults[:1]
    assert simulate("kill9", 3, part=ALL).digest == whole.digest


@pytest.mark.gate
def test_seeds_give_same_digests_in_worker_processes(capsys: pytest.CaptureFixture[str]) -> None:
    def digests(jobs: str) -> list[str]:
        assert campaign.main(["--profile", "quiet", "--seeds", "0-3", "--digest", "--jobs", jobs]) == 0
        return [line for line in capsys.readouterr().out.splitlines() if "digest" in line]

    here = digests("1")
    assert len(here) == 4
    assert digests("2") == here


@pytest.mark.parametrize(
    "arguments", [["--until", "nonsense"], ["--mutant", "nonsense"], ["--only-faults", "x"], ["--jobs", "0"]]
)
def test_invalid_option_for_partial_run_is_usage_error(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as stop:
        campaign.main(arguments)
    assert stop.value.code == campaign.EXIT_USAGE
    assert "error" in capsys.readouterr().err


@pytest.mark.process
def test_an_interrupt_ends_all_processes_without_a_traceback() -> None:
    arguments = [sys.executable, "-m", "chaos", "sim", "--profile", "quiet", "--seeds", "0-9999", "--jobs", "2"]
    # A process of its own session: the signal comes to the first one alone, as that of a supervisor does.
    running = subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True, start_new_session=True)
    try:
        wait_until(lambda: len(_children(running.pid)) >= 3, timeout_s=60)
        running.send_signal(signal.SIGINT)
        # The other end of the pipe is closed only when the last of them has gone.
        assert running.communicate(timeout=60)[1] == "interrupted\n"
        assert running.returncode == 130
    finally:
        running.kill()


def _children(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
