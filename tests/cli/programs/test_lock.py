"""``tenure lock``, as a process against a real sidecar: when the lease is given back, and who hears which signal."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import tenure

from tests.cli.console import Console
from tests.cli.containers import Container
from tests.support import sidecars
from tests.support.stops import ENDLESS_WINDOW
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

LOCK = [sys.executable, "-m", "sidecar", "lock"]
WAIT_S = 60


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    process = sidecars.one(tmp_path_factory.mktemp("l"))
    process.start()
    try:
        asyncio.run(process.ready())
        yield f"unix:{process.socket}"
    finally:
        process.kill()


@pytest.fixture
def settings(address: str) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    return kept | {"TENURE_ADDRESS": address}


def start(settings: dict[str, str], command: Sequence[str], **more: Any) -> subprocess.Popen[str]:
    how = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | more
    return subprocess.Popen([*LOCK, *command], env=settings, text=True, **how)


def test_lease_is_held_until_all_descendants_exit(settings: dict[str, str], tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    work = tmp_path / "work"
    work.write_text(f"trap '' TERM; while :; do echo $TENURE_FENCING_TOKEN >> {seen}; sleep 0.02; done")
    script = f"setsid sh {work} & while [ ! -s {seen} ]; do sleep 0.02; done; exit 7"
    with start(settings, ["left", "--", "sh", "-c", script]) as first:
        wait_until(seen.exists, WAIT_S)
        with start(settings, ["left", "--wait", "60", "--", "sh", "-c", f"echo next >> {seen}; sleep 0.2"]) as second:
            assert second.wait(WAIT_S) == 0
        _, said = first.communicate(timeout=WAIT_S)
    assert first.returncode == 7
    assert "the command left processes behind, which were ended: " in said
    assert seen.read_text().split()[-1] == "next"


def test_command_inherits_environment_plus_lease_variables(settings: dict[str, str]) -> None:
    with start(settings, ["environment", "--", "env", "-0"]) as lock:
        said, _ = lock.communicate(timeout=WAIT_S)
    given = dict(line.split("=", 1) for line in said.split("\0") if line)
    assert given.pop("TENURE_LEASE") == "environment"
    assert int(given.pop("TENURE_FENCING_TOKEN")) > 0
    assert given == settings


@pytest.mark.parametrize("ttl", ["0.5", "5"])
def test_default_grace_period_is_valid_for_any_ttl(settings: dict[str, str], ttl: str) -> None:
    with start(settings, [f"ttl{ttl}", "--ttl", ttl, "--", "true"]) as lock:
        _, said = lock.communicate(timeout=WAIT_S)
    assert "Traceback" not in said
    assert lock.returncode in (0, 76), said  # half a second may pass too soon


def test_keep_background_leaves_daemon_running(settings: dict[str, str], tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    script = f"setsid sleep 600 >&- 2>&- & echo $! > {pid}"
    with start(settings, ["daemon", "--keep-background", "--", "sh", "-c", script]) as lock:
        assert lock.wait(WAIT_S) == 0
    os.kill(int(pid.read_text()), signal.SIGKILL)


def test_copy_of_a_stop_signal_is_not_forwarded(settings: dict[str, str]) -> None:
    script = (
        "for s in TERM USR1; do trap \"echo $s\" $s; done; trap 'exit 0' INT; echo up; while :; do sleep 0.05; done"
    )
    program = f"{ENDLESS_WINDOW}; from sidecar.cli import entry; entry()"
    command = [sys.executable, "-c", program, "lock", "copies", "--", "sh", "-c", script]
    with subprocess.Popen(command, env=settings, text=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as lock:
        assert lock.stdout is not None
        assert lock.stdout.readline() == "up\n"
        lock.terminate()
        assert lock.stdout.readline() == "TERM\n"
        for _ in range(2):
            lock.terminate()
            lock.send_signal(signal.SIGUSR1)
            assert lock.stdout.readline() == "USR1\n"
        lock.send_signal(signal.SIGINT)
        assert (lock.stdout.read(), lock.wait(WAIT_S)) == ("", 0)


def test_command_ignoring_sigterm_is_killed_in_time(settings: dict[str, str]) -> None:
    script = "trap '' TERM; echo begun; while :; do sleep 0.05; done"
    with start(settings, ["deaf", "--stop-wait", "500ms", "--", "sh", "-c", script]) as lock:
        assert lock.stdout is not None
        assert lock.stdout.readline() == "begun\n"
        lock.send_signal(signal.SIGTERM)
        assert lock.wait(WAIT_S) == 128 + signal.SIGKILL
    with start(settings, ["deaf", "--", "true"]) as after:  # it was given back
        assert after.wait(WAIT_S) == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_a_signal_ends_the_wait_for_a_lease(
    settings: dict[str, str], address: str, tmp_path: Path, number: int
) -> None:
    """As process 1 of a container: nothing starts after it was told to stop."""
    begun = tmp_path / "begun"
    name = f"held{number}"
    with tenure.connect_sync(address) as client:
        held = client.acquire(name)
        with Container([*LOCK, name, "--wait", "600", "--", "touch", str(begun)], settings) as container:
            wait_until(lambda: client.get_lease(name).waiter_count, WAIT_S)
            assert container.stopped(number) == (128 + number, "")
        wait_until(lambda: not client.get_lease(name).waiter_count, WAIT_S)
        held.release()
    assert not begun.exists()


def test_lock_as_pid_1_reaps_zombies(settings: dict[str, str]) -> None:
    script = "setsid sh -c 'setsid true & setsid true &' & sleep 0.2; echo begun; read line"
    with Container([*LOCK, "inside", "--", "sh", "-c", f"{script}; sleep 600"], settings) as container:
        assert container.outside.stdout is not None
        assert container.outside.stdout.readline() == "begun\n"
        wait_until(lambda: not any("zombie" in each for each in container.inside()), what=str(container.inside()))
        assert container.stopped(signal.SIGTERM)[0] == 128 + signal.SIGTERM


def test_ctrl_c_reaches_the_command_once(settings: dict[str, str]) -> None:
    """It reaches the command once, which goes on, and ends when it wants to."""
    here, terminal = os.openpty()
    script = "trap 'echo heard' INT; echo begun; read line; read line; exit 5"
    command = ["setsid", "--ctty", "--wait", *LOCK, "terminal", "--", "sh", "-c", script]
    with subprocess.Popen(command, env=settings, stdin=terminal, stdout=terminal, stderr=terminal) as lock:
        os.close(terminal)
        said = heard(here, b"begun")
        os.write(here, b"\x03")
        said += heard(here, b"heard")
        os.write(here, b"one\ntwo\n")
        assert lock.wait(WAIT_S) == 5, said
    os.close(here)
    assert b"Traceback" not in said


def heard(terminal: int, word: bytes) -> bytes:
    said = b""
    while word not in said:
        said += os.read(terminal, 1_024)
    return said


def test_full_log_pipe_does_not_block_lock(settings: dict[str, str]) -> None:
    there, full = os.pipe()
    os.set_blocking(full, False)
    try:
        while True:
            os.write(full, bytes(4_096))
    except BlockingIOError:
        os.set_blocking(full, True)
    with start(settings, ["unread", "--", "sh", "-c", "sleep 600 & exit 3"], stderr=full) as lock:
        assert lock.wait(WAIT_S) == 3
    os.close(there)
    os.close(full)


def test_ignored_sighup_stays_ignored(settings: dict[str, str], tmp_path: Path) -> None:
    go = tmp_path / "go"
    script = f"echo begun; while [ ! -e {go} ]; do sleep 0.05; done"
    ignoring = ["sh", "-c", "trap '' HUP; exec \"$@\"", "sh", *LOCK, "nohup", "--", "sh", "-c", script]
    with subprocess.Popen(ignoring, env=settings, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as lock:
        assert lock.stdout is not None
        assert lock.stdout.readline() == b"begun\n"
        lock.send_signal(signal.SIGHUP)
        go.touch()
        assert lock.wait(WAIT_S) == 0


@pytest.mark.parametrize("options", [[], ["--election", "--wait", "60"]])
def test_transfer_waits_for_the_commands_cleanup(settings: dict[str, str], tmp_path: Path, options: list[str]) -> None:
    console = Console(settings["TENURE_ADDRESS"], "default", tmp_path)
    seen = tmp_path / "seen"
    script = f"trap 'sleep 0.3; echo flushed >> {seen}; exit' TERM; touch {seen}; while :; do sleep 0.02; done"

    def get_lease() -> Any:
        return console.tenure("lease get moved --json").json()["lease"]

    with start(settings, ["moved", *options, "--", "sh", "-c", script]) as first:
        try:
            wait_until(seen.exists, WAIT_S)
            with start(settings, ["moved", "--wait", "60", "--", "sh", "-c", f"echo next >> {seen}"]) as second:
                wait_until(lambda: get_lease()["waiters"], WAIT_S)
                token, standby = get_lease()["holders"][0]["token"], get_lease()["waiters"][0]["session_id"]
                text = console.tenure(f"lease transfer moved --token {token} --to {standby} --reason x").text
                assert (first.wait(WAIT_S), second.wait(WAIT_S)) == (76, 0)
        finally:
            first.kill()
    assert "warning" not in text
    assert seen.read_text().split() == ["flushed", "next"]
    assert ("election" in get_lease()) == bool(options)


@pytest.mark.parametrize(
    ("script", "status", "end", "error"),
    [
        ("true", 0, "returned", ""),
        ("exit 3", 3, "failed", "the command exited with status 3"),
        ("echo ready; exec sleep 600", 143, "shutdown", ""),
    ],
)
def test_election_records_why_the_command_ended(
    settings: dict[str, str], tmp_path: Path, script: str, status: int, end: str, error: str
) -> None:
    with start(settings, [end, "--election", "--owner", "mail", "--", "sh", "-c", script]) as lock:
        if lock.stdout and lock.stdout.readline():
            lock.terminate()
        assert lock.wait(WAIT_S) == status
    console = Console(settings["TENURE_ADDRESS"], "default", tmp_path)
    election = console.tenure(f"lease get {end} --json").json()["lease"]["election"]
    assert election["spec"]["owner"] == "mail"
    assert [(term["end_text"], term["error"]) for term in election["terms"]] == [(end, error)]


@pytest.mark.parametrize("options", ["--owner mail", "--runbook-url https://example.org", "--election --capacity 2"])
def test_option_without_effect_is_rejected(address: str, tmp_path: Path, options: str) -> None:
    line = f"tenure lock a --address {address} {options} -- true"
    assert "--election" in Console(address, "default", tmp_path).paste(line, status=2).text
