"""``tenure worker``, as a process against a real sidecar: scripts as the workers of jobs."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import tenure
from tenure._jobs.commands import child, guard

from sidecar.cli.app import run as run_here
from sidecar.cli.programs.lock import lock as lock_command
from sidecar.cli.programs.signals import CLEANUP_S
from sidecar.cli.programs.worker import OWN_GRACE_S
from sidecar.cli.programs.worker import worker as worker_command
from tests.cli.containers import Container
from tests.client.jobs.commands.test_child import NO_KILL
from tests.support import sidecars
from tests.support.processes import alive
from tests.support.stops import ENDLESS_WINDOW, signal_until_exit
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

CLEAN = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
Done = subprocess.CompletedProcess[str]
JOB = """
jobs:
  - {{name: {name}, tenant: acme, owner: a, runbook_url: "https://example.org/", schedule: manual,
      retry: {{initial: 0s}}, {more}}}
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    process = sidecars.one(tmp_path_factory.mktemp("w"), tenants="acme")
    process.start()
    try:
        asyncio.run(process.ready())
        yield f"unix:{process.socket}"
        process.terminate()
        assert asyncio.run(process.ended()) == 0, process.lines()[-5:]
    finally:
        process.kill()


def environment(address: str) -> dict[str, str]:
    return CLEAN | {"TENURE_ADDRESS": address, "TENURE_TENANT": "acme", "TENURE_ACTOR": "on-call"}


@pytest.fixture
def run(address: str) -> Callable[..., Done]:
    def call(*arguments: str, given: str = "") -> Done:
        return subprocess.run(
            [sys.executable, "-m", "sidecar", *arguments], input=given, capture_output=True, text=True, check=False,
            env=environment(address), timeout=60,
        )  # fmt: skip

    return call


TENURE = (sys.executable, "-m", "sidecar")


@contextmanager
def worker(
    address: str, job: str, script: str, *options: str, tenure: Sequence[str] = TENURE
) -> Iterator[subprocess.Popen[str]]:
    command = [*tenure, "worker", "--job", job, *options, "--", "sh", "-c", script]
    process = subprocess.Popen(
        command, env=environment(address), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    try:
        yield process
        process.send_signal(signal.SIGTERM)
        said = process.communicate(timeout=30)
        assert process.returncode == 0, said
    finally:
        if process.poll() is None:
            process.kill()
            process.communicate()


def applied(run: Callable[..., Done], name: str, more: str = "priority: 0") -> None:
    done = run("job", "apply", "-f", "-", given=JOB.format(name=name, more=more))
    assert done.returncode == 0, done.stderr


def triggered(run: Callable[..., Done], name: str, *options: str) -> dict[str, Any]:
    """The occurrence in the end."""
    done = run("job", "trigger", f"acme/{name}", "--reason", "test", "--wait", "--wait-max", "30s", "--json", *options)
    assert done.stdout, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def explained(run: Callable[..., Done], name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(run("explain", f"acme/{name}", "--json").stdout)
    return found


def test_oversized_result_file_is_not_kept(run: Callable[..., Done], address: str) -> None:
    applied(run, "wordy")
    with worker(address, "acme/wordy", 'head -c 900001 /dev/zero > "$TENURE_RESULT_FILE"'):
        ended = triggered(run, "wordy")
    assert "RESULT_TYPE_NOT_KEPT" in ended.values() and "more than 900000 bytes" in ended["reason"]


def test_script_serves_a_job(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "echo")
    script = f'cat > {tmp_path}/in; printf "%s %s" "$TENURE_JOB" "$TENURE_ATTEMPT" > "$TENURE_RESULT_FILE"; echo hello'
    jobs = ("--job", "acme/ecco", "--job", "acme/none-*")
    with worker(address, "acme/ec*", script, "--label", "zone=a", *jobs) as process:
        ended = triggered(run, "echo", "--payload", "by hand")
        assert ended["state"] == "OCCURRENCE_STATE_SUCCEEDED", ended
        assert process.stdout is not None
        assert process.stdout.readline() == "hello\n"
        assert process.stderr is not None
        said = [process.stderr.readline() for _ in range(3)]
        assert "serves ec*, ecco, none-* of acme, 1 at once" in said[0]
        assert said[1:] == [
            "tenure worker: warning: tenant acme has no job ecco yet; did you mean echo?\n",
            "tenure worker: warning: tenant acme has no job none-* yet\n",
        ]
    assert json.loads((tmp_path / "in").read_text())["payload"] == "by hand"
    assert "result    echo 1" in run("explain", "acme/echo").stdout


def test_only_status_65_lets_a_group_continue(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "tickets")
    statuses = (0, 64, 65, 78, 126, 127)
    script = f'cat > "{tmp_path}/$TENURE_GROUP"; exit "$TENURE_GROUP"'
    with worker(address, "acme/tickets", script), tenure.connect_sync(address, tenant="acme") as client:
        for status in statuses:
            with suppress(tenure.OccurrenceFailed):
                client.wait_for_result(client.trigger_job("tickets", group=str(status)))
        held = {each.group: each.held for each in client.occurrences("tickets")}
    assert held == {str(status): status not in (0, 65) for status in statuses}
    assert json.loads((tmp_path / "65").read_text())["group"] == "65"


def test_failed_script_retries_from_checkpoint(run: Callable[..., Done], address: str) -> None:
    applied(run, "steps")
    script = """
    if [ -s "$TENURE_CHECKPOINT_FILE" ]; then cp "$TENURE_CHECKPOINT_FILE" "$TENURE_RESULT_FILE"; exit 0; fi
    printf "page 1" > "$TENURE_CHECKPOINT_FILE"; echo "no connection" >&2; exit 75
    """
    with worker(address, "acme/steps", script):
        ended = triggered(run, "steps")
    assert (ended["state"], ended["attempt"]) == ("OCCURRENCE_STATE_SUCCEEDED", 2), ended
    assert "result    page 1" in run("explain", "acme/steps").stdout


DEFERS_ONCE = 'test $TENURE_ATTEMPT = 2 && exit; printf "1\\ntoo many requests" > "$TENURE_NOT_NOW_FILE"; exit 79'


def test_deferral_uses_no_attempt(run: Callable[..., Done], address: str) -> None:
    applied(run, "limited", "delivery: at_most_once")
    with worker(address, "acme/limited", f'touch "$TENURE_NOTHING_DONE_FILE"; {DEFERS_ONCE}'):
        ended = triggered(run, "limited")
    assert (ended["state"], ended["attempt"]) == ("OCCURRENCE_STATE_SUCCEEDED", 2), ended
    assert ends(run, "limited") == ["too many requests"]


def test_deferred_at_most_once_script_is_not_restarted(run: Callable[..., Done], address: str) -> None:
    applied(run, "partly", "delivery: at_most_once")
    with worker(address, "acme/partly", DEFERS_ONCE):
        ended = triggered(run, "partly")
    assert (ended["state"], ended["attempt"]) == ("OCCURRENCE_STATE_UNKNOWN", 1), ended
    assert ended["reason"] == "at most once: deferred"


def test_permanent_failure_is_not_retried(run: Callable[..., Done], address: str) -> None:
    applied(run, "bad")
    with worker(address, "acme/bad", "echo wrong data >&2; exit 65"):
        ended = triggered(run, "bad")
    assert (ended["state"], ended["attempt"]) == ("OCCURRENCE_STATE_FAILED", 1), ended
    assert ended["error"] == "exit status 65: wrong data"


def test_a_kill_ends_the_script_and_is_acknowledged(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    """And of all that it has started: what is deaf, and in a session of its own, is dead when the kill says so."""
    applied(run, "long")
    pids = tmp_path / "pids"
    deaf = f"trap '' TERM; echo $$ $PPID > {pids}; while :; do sleep 0.05; done"
    with worker(address, "acme/long", f'setsid sh -c "{deaf}" & wait'.replace("$", "\\$")):
        run("job", "trigger", "acme/long", "--reason", "test")
        wait_until(lambda: pids.exists() and pids.read_text().strip(), 30)
        killed = run("kill", "acme/long", "--reason", "stop it")
        assert killed.returncode == 0, killed.stdout + killed.stderr
        assert "1 of 1 run ended" in killed.stdout
        assert not any(map(alive, pids.read_text().split()))
    assert "Cancelled: a kill switch stopped it" in run("explain", "acme/long", "-o", "wide").stdout
    assert run("resume", "acme/long", "--reason", "x").returncode == 0


@pytest.fixture
def powerless(tmp_path: Path) -> list[str]:
    """The command with guards that may not signal anybody, as when a program has started something with sudo."""
    script = tmp_path / "guard.py"
    script.write_text(NO_KILL.format(guarded=child.GUARD_SCRIPT))
    imports = "from sidecar.cli import main; from tenure._jobs.commands import child"
    start = f"{imports}; child.GUARD_SCRIPT = {str(script)!r}; main()"
    return [sys.executable, "-c", start]


def test_kill_does_not_report_unkillable_process_as_stopped(
    run: Callable[..., Done], address: str, tmp_path: Path, powerless: list[str]
) -> None:
    applied(run, "sudo", "interrupt_grace: 6s")
    pid = tmp_path / "pid"
    with worker(address, "acme/sudo", f"echo $$ > {pid}; exec sleep 600", tenure=powerless) as process:
        run("job", "trigger", "acme/sudo", "--reason", "test")
        wait_until(lambda: pid.exists() and pid.read_text().strip(), 30)
        killed = run("kill", "acme/sudo", "--reason", "stop it")
        assert killed.returncode == 3, killed.stdout
        assert process.stderr is not None
        wait_until(lambda: f"may still be at work: {pid.read_text().strip()} sleep 600" in process.stderr.readline())  # type: ignore[union-attr]
        os.kill(int(pid.read_text()), signal.SIGKILL)
    assert explained(run, "sudo")["occurrences"][0]["state"] == "OCCURRENCE_STATE_UNKNOWN"
    assert run("resume", "acme/sudo", "--reason", "x").returncode == 0


def test_run_error_names_unkillable_process(
    run: Callable[..., Done], address: str, tmp_path: Path, powerless: list[str]
) -> None:
    applied(run, "leaves", "delivery: at_most_once")
    pid = tmp_path / "pid"
    with worker(address, "acme/leaves", f"sleep 600 & echo $! > {pid}; exit 1", tenure=powerless):
        ended = triggered(run, "leaves")
        os.kill(int(pid.read_text()), signal.SIGKILL)
    assert ended["error"] == f"exit status 1 (may still be at work: {pid.read_text().strip()} sleep 600)"


@pytest.mark.parametrize("killable", [True, False])
def test_a_leftover_process_does_not_fail_a_script_that_succeeded(
    run: Callable[..., Done], address: str, tmp_path: Path, powerless: list[str], killable: bool
) -> None:
    name = f"daemon-{int(killable)}"
    pids = tmp_path / "pids"
    applied(run, name, "timeout: 3s, interrupt_grace: 100ms")
    script = f"trap '' TERM; sleep 600 >/dev/null & echo $! >> {pids}"
    with worker(address, f"acme/{name}", script, tenure=TENURE if killable else powerless):
        ended = triggered(run, name)
        survivors = [pid for pid in pids.read_text().split() if alive(pid)]
        for pid in survivors:
            os.kill(int(pid), signal.SIGKILL)
    assert (ended["state"], ended["attempt"]) == ("OCCURRENCE_STATE_SUCCEEDED", 1), ended
    assert len(pids.read_text().split()) == 1
    assert len(survivors) == (0 if killable else 1)


def test_slow_script_times_out(run: Callable[..., Done], address: str) -> None:
    applied(run, "slow", "timeout: 1s, interrupt_grace: 2s, delivery: at_most_once")
    with worker(address, "acme/slow", "trap '' TERM; while :; do sleep 0.1; done"):
        ended = triggered(run, "slow", "--wait-max", "60s")
    assert ended["state"] == "OCCURRENCE_STATE_FAILED", ended
    assert "timeout" in ended["reason"]


def test_stopping_worker_lets_runs_finish(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "patient")
    begun = tmp_path / "begun"
    go = tmp_path / "go"
    script = f'echo > {begun}; while [ ! -e {go} ]; do sleep 0.05; done; printf "to the end" > "$TENURE_RESULT_FILE"'
    program = [sys.executable, "-c", f"{ENDLESS_WINDOW}; from sidecar.cli import entry; entry()"]
    with worker(address, "acme/patient", script, "--stop-wait", "10m", tenure=program) as process:
        run("job", "trigger", "acme/patient", "--reason", "test")
        wait_until(begun.exists, 30)
        process.send_signal(signal.SIGTERM)
        assert process.stderr is not None
        wait_until(lambda: "no new runs" in process.stderr.readline(), 30)  # type: ignore[union-attr]
        process.send_signal(signal.SIGTERM)  # a launcher's copy
        assert explained(run, "patient")["occurrences"][0]["state"] == "OCCURRENCE_STATE_RUNNING"
        go.touch()
        process.wait(30)
    assert "result    to the end" in run("explain", "acme/patient").stdout


STEPS = """
if [ -s "$TENURE_CHECKPOINT_FILE" ]; then cp "$TENURE_CHECKPOINT_FILE" "$TENURE_RESULT_FILE"; exit 0; fi
trap 'printf "page 2" > "$TENURE_CHECKPOINT_FILE"; exit 0' TERM
echo > {begun}; while :; do sleep 0.05; done
"""


def test_stopped_worker_hands_over_its_runs(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "moved")
    begun = tmp_path / "begun"
    script = STEPS.format(begun=begun)
    with worker(address, "acme/moved", script, "--stop-wait", "0s"):
        run("job", "trigger", "acme/moved", "--reason", "test")
        wait_until(begun.exists, 30)
    with worker(address, "acme/moved", script):
        wait_until(lambda: explained(run, "moved")["occurrences"][0]["state"] == "OCCURRENCE_STATE_SUCCEEDED", 30)
    assert ends(run, "moved") == ["cancelled: its agent was stopping"]
    assert "result    page 2" in run("explain", "acme/moved").stdout


def test_deployments_do_not_use_up_the_attempts(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "nightly")
    begun = tmp_path / "begun"
    go = tmp_path / "go"
    script = f"touch {begun}; while [ ! -e {go} ]; do sleep 0.05; done"
    for deployment in range(4):  # one more than there are attempts
        with worker(address, "acme/nightly", script, "--stop-wait", "0s"):
            if not deployment:
                run("job", "trigger", "acme/nightly", "--reason", "test")
            wait_until(begun.exists, 30)
        begun.unlink()
    go.touch()
    with worker(address, "acme/nightly", script):
        wait_until(lambda: explained(run, "nightly")["occurrences"][0]["state"] == "OCCURRENCE_STATE_SUCCEEDED", 30)


@pytest.mark.parametrize(
    ("trap", "how"),
    [
        ("", "ended by SIGTERM"),
        ("trap 'exit 1' TERM;", "exit status 1"),
        ("trap exit\\ 0 TERM;", "exit status 0 after a stop signal"),
    ],
)
def test_service_wide_sigterm_does_not_fail_the_run(
    run: Callable[..., Done], address: str, tmp_path: Path, trap: str, how: str
) -> None:
    """As systemd stops a service: all of its processes get SIGTERM."""
    name = f"service{len(trap)}"
    applied(run, name)
    pid = tmp_path / "pid"
    with worker(address, f"acme/{name}", f"{trap} echo $PPID $$ > {pid}; while :; do sleep 0.05; done") as process:
        run("job", "trigger", f"acme/{name}", "--reason", "test")
        wait_until(lambda: pid.exists() and pid.read_text().strip(), 30)
        process.send_signal(signal.SIGTERM)
        for each in pid.read_text().split():  # the guard and the command
            os.kill(int(each), signal.SIGTERM)
        process.wait(30)
    assert ends(run, name) == [f"RunEnded: cancelled: stopped; {how}"]


def ends(run: Callable[..., Done], name: str) -> list[str]:
    """How the attempts ended that others followed."""
    steps = explained(run, name)["occurrences"][0]["steps"]
    return [step["reason"] for step in steps if step["what"] == "run_ended"]


@pytest.mark.parametrize("how", ["", "setsid"])
def test_leftover_processes_do_not_overlap_next_attempt(
    run: Callable[..., Done], address: str, tmp_path: Path, how: str
) -> None:
    name = f"index{how}"
    applied(run, name)
    seen = tmp_path / "seen"
    loop = tmp_path / "loop"
    loop.write_text(f"while sleep 0.02; do echo $TENURE_ATTEMPT >> {seen}; done")
    script = f"{how} sh {loop} & while ! grep -sq $TENURE_ATTEMPT {seen}; do sleep 0.02; done; exit 1"
    with worker(address, f"acme/{name}", script):
        ended = triggered(run, name)
    assert (ended["state"], ended["attempt"]) == ("OCCURRENCE_STATE_FAILED", 3), ended
    attempts = seen.read_text().split()
    assert set(attempts) == {"1", "2", "3"}
    assert attempts == sorted(attempts)


def test_exit_zero_after_a_kill_is_no_success(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "done")
    begun = tmp_path / "begun"
    with worker(address, "acme/done", f"trap 'exit 0' TERM; echo > {begun}; while :; do sleep 0.05; done"):
        run("job", "trigger", "acme/done", "--reason", "test")
        wait_until(begun.exists, 30)
        assert run("kill", "acme/done", "--reason", "stop it").returncode == 0
    assert explained(run, "done")["occurrences"][0]["state"] == "OCCURRENCE_STATE_CANCELLED"
    assert run("resume", "acme/done", "--reason", "x").returncode == 0


# Longer than the state of the switches may be unknown by default, and shorter than the ttl.
PAUSE_S = 7.0


def pass_time(seconds: float) -> None:
    until = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > until, 2 * seconds)


def test_machine_pause_does_not_lose_the_run(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    """As when a virtual machine is moved: worker, guard and program stand still together."""
    applied(run, "paused")
    begun = tmp_path / "begun"
    go = tmp_path / "go"
    with worker(address, "acme/paused", f"touch {begun}; while [ ! -e {go} ]; do sleep 0.05; done") as process:
        run("job", "trigger", "acme/paused", "--reason", "test")
        wait_until(begun.exists, 30)
        machine = [process.pid, *guard.find_descendants(process.pid)]
        for number in (signal.SIGSTOP, signal.SIGCONT):
            for pid in machine:
                with contextlib.suppress(ProcessLookupError):  # one of the short sleeps
                    os.kill(pid, number)
            pass_time(PAUSE_S if number == signal.SIGSTOP else 1)
        go.touch()
        wait_until(lambda: explained(run, "paused")["occurrences"][0]["state"] == "OCCURRENCE_STATE_SUCCEEDED", 30)
    assert explained(run, "paused")["occurrences"][0]["attempt"] == 1


def test_run_survives_while_worker_output_is_not_read(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    """As with Ctrl-S for longer than the state of the switches may be unknown."""
    applied(run, "chatty")
    begun = tmp_path / "begun"
    size = 1_000_000
    with worker(address, "acme/chatty", f"touch {begun}; head -c {size} /dev/zero >&2; exit 0") as process:
        run("job", "trigger", "acme/chatty", "--reason", "test")
        wait_until(begun.exists, 30)
        pass_time(PAUSE_S)
        assert explained(run, "chatty")["occurrences"][0]["state"] == "OCCURRENCE_STATE_RUNNING"
        assert process.stderr is not None
        heard = 0
        while heard < size:
            heard += os.read(process.stderr.fileno(), 65_536).count(0)
        wait_until(lambda: explained(run, "chatty")["occurrences"][0]["state"] == "OCCURRENCE_STATE_SUCCEEDED", 30)
    assert explained(run, "chatty")["occurrences"][0]["attempt"] == 1


def test_worker_as_pid_1_reaps_zombies_and_handles_signals(run: Callable[..., Done], address: str) -> None:
    """It leaves no zombies, and hears a signal."""
    applied(run, "inside")
    command = [sys.executable, "-m", "sidecar", "worker", "--job", "acme/inside", "--", "sh", "-c", "setsid sleep 60 &"]
    with Container(command, environment(address)) as container:
        for _ in range(3):
            assert triggered(run, "inside")["state"] == "OCCURRENCE_STATE_SUCCEEDED"
        wait_until(lambda: not container.inside(), what=str(container.inside()))
        assert container.stopped(signal.SIGTERM)[0] == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
@pytest.mark.parametrize("command", [["worker", "--job", "a"], ["lock", "a"]])
def test_signal_stops_worker_waiting_for_sidecar(tmp_path: Path, command: list[str], number: int) -> None:
    """As process 1, which gets no signal that it does not listen for."""
    silent = tmp_path / "silent.sock"
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(silent))
        listening.listen()
        begin = [sys.executable, "-m", "sidecar", *command, "--address", f"unix:{silent}", "--", "true"]
        with Container(begin, CLEAN) as container:
            assert container.outside.stderr is not None
            assert "waiting for the sidecar" in container.outside.stderr.readline()
            assert container.stopped(number) == (128 + number, "")


def test_default_stop_times_fit_kubernetes_grace_period() -> None:
    for command, more_s in ((worker_command, OWN_GRACE_S), (lock_command, 0.0)):
        stop_wait = inspect.signature(command).parameters["stop_wait"].default
        assert stop_wait + more_s + CLEANUP_S <= 25


def test_second_signal_stops_running_scripts(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "hurry", "delivery: at_most_once")
    begun = tmp_path / "begun"
    with worker(address, "acme/hurry", f"echo $$ > {begun}; sleep 600", "--stop-wait", "10m") as process:
        run("job", "trigger", "acme/hurry", "--reason", "test")
        wait_until(lambda: begun.exists() and begun.read_text().strip(), 30)
        process.send_signal(signal.SIGTERM)
        assert process.stderr is not None
        wait_until(lambda: "no new runs" in process.stderr.readline(), 30)  # type: ignore[union-attr]
        asyncio.run(signal_until_exit(process, signal.SIGTERM))
    wait_until(lambda: not alive(begun.read_text().strip()), 10)
    stopped = explained(run, "hurry")["occurrences"][0]
    assert (stopped["state"], stopped["reason"]) == ("OCCURRENCE_STATE_UNKNOWN", "at most once: stopped")


def test_the_script_does_not_outlive_a_killed_worker(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "orphan")
    pids = tmp_path / "pids"
    script = f"sleep 600 & echo $! $$ >> {pids}; wait"
    command = [sys.executable, "-m", "sidecar", "worker", "--job", "acme/orphan", "--", "sh", "-c", script]
    kept = tmp_path / "kept"
    kept.mkdir()
    process = subprocess.Popen(command, env=environment(address) | {"TMPDIR": str(kept)})
    run("job", "trigger", "acme/orphan", "--reason", "test")
    wait_until(lambda: pids.exists() and pids.read_text().strip(), 30)
    process.kill()
    process.wait()
    for pid in pids.read_text().split():
        wait_until(lambda: not alive(pid), 10)  # noqa: B023
    wait_until(lambda: not list(kept.iterdir()), 10)
    with worker(address, "acme/orphan", 'printf "attempt %s" "$TENURE_ATTEMPT" > "$TENURE_RESULT_FILE"'):
        wait_until(lambda: explained(run, "orphan")["occurrences"][0]["state"] == "OCCURRENCE_STATE_SUCCEEDED", 30)
    assert "result    attempt 2" in run("explain", "acme/orphan").stdout


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--job", "a/b", "--job", "c/d", "--", "true"], "one tenant, not to a and c"),
        (["--job", "a", "--label", "x", "--", "true"], "write NAME=VALUE"),
        (["--job", "a", "--stop-wait", "soon", "--", "true"], "'--stop-wait': 'soon' is not a number with its unit"),
        (["--job", "a", "--", "no-such-program"], "no such command"),
    ],
)
def test_invalid_options_are_rejected(options: list[str], said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_here(["worker", *options]) != 0
    assert said in capsys.readouterr().err


def test_command_of_frozen_worker_is_killed_at_run_deadline(
    run: Callable[..., Done], address: str, tmp_path: Path
) -> None:
    applied(run, "frozen", "timeout: 2s, interrupt_grace: 1s")
    pid = tmp_path / "pid"
    done = tmp_path / "done"
    script = f"echo $$ >> {pid}; while [ ! -e {done} ]; do sleep 0.05; done"
    with worker(address, "acme/frozen", script, "--ttl", "10m") as process:
        run("job", "trigger", "acme/frozen", "--reason", "test")
        wait_until(lambda: pid.exists() and pid.read_text().strip(), 30)
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: not Path("/proc", pid.read_text().split()[-1]).exists(), 30)
        done.touch()
        process.send_signal(signal.SIGCONT)


def test_a_timeout_without_a_grace_period_counts_as_a_timeout(run: Callable[..., Done], address: str) -> None:
    job = JOB.format(name="abrupt", more="timeout: 1s, interrupt_grace: 0s").replace("initial: 0s", "on_timeout: false")
    assert run("job", "apply", "-f", "-", given=job).returncode == 0
    with worker(address, "acme/abrupt", "sleep 600"):
        ended = triggered(run, "abrupt")
    assert ended["reason"].startswith("timeout"), ended


@pytest.mark.parametrize("status", [0, 64])
def test_explain_lists_killed_leftovers(run: Callable[..., Done], address: str, status: int) -> None:
    name = f"leftovers-{status}"
    applied(run, name)
    with worker(address, name, f"setsid sleep 600 & exit {status}"):
        triggered(run, name)
    for form in ((), ("-o", "wide"), ("--json",)):
        text = run("explain", name, *form).stdout
        assert "sleep" in text and "--keep-background" in text, text
        assert "sleep 600" not in text and "worker.py" not in text, text
        assert "LEFTOVER" not in text  # A call has no such notice.


def test_output_filter_is_no_leftover(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    applied(run, "filter")
    with worker(address, "filter", f"exec bash -c 'exec > >(sort | tee {tmp_path}/log); echo last'"):
        triggered(run, "filter")
    assert (tmp_path / "log").read_text() == "last\n"
    assert "leftover" not in str(explained(run, "filter"))


def test_imported_background_work_outlives_its_worker(run: Callable[..., Done], address: str, tmp_path: Path) -> None:
    starts = ("env", "nohup", "setsid")
    (tmp_path / "work").write_text("until [ -e go ]; do sleep 0.05; done; echo out && echo $WORD >&2 && touch $1")
    (tmp_path / "launcher").write_text("".join(f"{each} sh work {each} &\n" for each in starts))
    tab = f"CRON_TZ=UTC\nHOME={tmp_path}\nWORD=finished\n@yearly sh launcher\n"
    jobs = run("job", "import", "crontab", "-", "--owner", "a", "--runbook-url", "https://example.org/", given=tab)
    assert "everything" not in jobs.stderr
    assert run("job", "apply", "-f", "-", given=jobs.stdout).returncode == 0
    (printed,) = re.findall("its worker: tenure (.*)", jobs.stdout)
    command = ["sh", "-c", f'exec "$@" {printed} >{tmp_path}/log 2>&1', "sh", *TENURE]
    with subprocess.Popen(command, env=environment(address), start_new_session=True) as process:
        try:
            assert triggered(run, "launcher")["state"] == "OCCURRENCE_STATE_SUCCEEDED"
        finally:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait(30)
            (tmp_path / "go").touch()
    wait_until(lambda: all((tmp_path / each).exists() for each in starts), 30)
    wait_until(lambda: (tmp_path / "log").read_text().count("finished") == len(starts), 30)
    assert "leftover" not in str(explained(run, "launcher"))
