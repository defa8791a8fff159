"""`Run.command` without a sidecar: its likeness to ``subprocess.run``, and its use in steps, effects and test tools."""

from __future__ import annotations

import asyncio
import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
import tenure
import tenure.testing
from tenure._jobs.commands import command

from tests.support.processes import alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


def outcome(function, args, options):
    try:
        return vars(function(args, **options))
    except subprocess.CalledProcessError as error:
        return type(error), vars(error)
    except (OSError, ValueError) as error:
        return type(error), str(error)


def test_results_and_errors_equal_subprocess_run(tmp_path: Path) -> None:
    for name, mode, content in (("tool", 0o755, "#!/bin/sh"), ("plain", 0o644, ""), ("broken", 0o755, "#!/no/shell")):
        (tmp_path / name).write_text(f'{content}\necho "$1 $WORD $HOME $PWD"')
        (tmp_path / name).chmod(mode)
    captured = {"capture_output": True}
    cases = [
        (["tee", "/dev/stderr"], {"input": b"x" * 3_000_000, **captured}),
        (["true"], {"input": b"x" * 3_000_000}),
        (["cat"], {"input": "é\r\n", "text": True, **captured}),
        (["cat"], {"input": "\ud83d", "text": True, **captured}),
        (["tool", "$HOME; *"], {"env": {"PATH": str(tmp_path), "WORD": "x"}, **captured}),
        (["./tool"], {"cwd": tmp_path, **captured}),
        (["sh", "-c", "echo why >&2; exit 127"], {"check": True, **captured}),
        (["sh", "-c", "kill -TERM $$"], {}),
        (["no-such-command"], {}),
        (["./plain"], {"cwd": tmp_path}),
        (["./broken"], {"cwd": tmp_path}),
        (["true"], {"cwd": str(tmp_path / "missing")}),
        (["echo", "\0"], {}),
    ]

    def handler(run: tenure.SyncRun) -> None:
        for args, options in cases:
            assert outcome(run.command, args, options) == outcome(subprocess.run, args, options), args

    assert tenure.testing.run(handler).state == "succeeded"


@pytest.mark.parametrize(
    ("args", "options", "remedy"),
    [("ls -l", {}, "Pass a list"), ([], {}, "Pass a list"), (["cat"], {"input": "text"}, "text=True")],
)
def test_mistake_fails_the_run_with_a_remedy(args, options, remedy) -> None:
    ended = tenure.testing.run(lambda run: run.command(args, **options))
    assert ended.state == "failed" and remedy in ended.error


def test_windows_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "os", type("os", (), {"name": "nt"}))
    assert "Windows" in tenure.testing.run(lambda run: run.command(["dir"])).error


async def test_missing_await_fails_the_run() -> None:
    async def handler(run: tenure.Run) -> None:
        run.command(["true", "secret"])

    assert (await tenure.testing.run(handler)).error.startswith("run.command(...) was never awaited")


async def test_cancelled_task_stops_only_its_command(tmp_path: Path) -> None:
    async def handler(run: tenure.Run) -> None:
        script = "setsid sleep 600 & echo $! > p; mv p pid; wait"
        task = asyncio.create_task(run.command(["sh", "-c", script], cwd=tmp_path))
        await eventually((tmp_path / "pid").exists)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not alive(int((tmp_path / "pid").read_text()))
        left = await run.command(["sh", "-c", "setsid sleep 600 & echo $!"], capture_output=True)
        assert not alive(int(left.stdout))

    assert (await tenure.testing.run(handler)).state == "succeeded"


def test_killed_run_starts_no_command(tmp_path: Path) -> None:
    def handler(run: tenure.SyncRun) -> None:
        run.checkpoint("x")
        assert run.wait_cancelled(30)
        with pytest.raises(tenure.RunEnded):
            run.command(["touch", tmp_path / "begun"])

    assert tenure.testing.run(handler, kill_after=1).state == "stopped"
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("programs", "state"),
    [(["missing"], "retrying"), (["false"], "held"), (["true", "missing"], "held"), (["true"], "succeeded")],
)
def test_effect_is_not_done_only_if_nothing_started(programs: list[str], state: str) -> None:
    def handler(run: tenure.SyncRun) -> None:
        tenure.effect(name="deploy", one_write=True)(lambda: [run.command([each], check=True) for each in programs])()

    assert tenure.testing.run(handler).state == state


def test_rejection_after_a_command_is_in_doubt() -> None:
    def handler(run: tenure.SyncRun) -> None:
        @tenure.effect(one_write=True)
        def deploy() -> None:
            run.command(["true"])
            raise ConnectionRefusedError

        deploy()

    assert tenure.testing.run(handler).state == "held"


async def test_stopped_effect_is_in_doubt(tmp_path: Path) -> None:
    async def handler(run: tenure.Run) -> None:
        @tenure.effect
        async def deploy() -> None:
            await run.command(["sh", "-c", "trap 'exit 0' TERM; touch begun; sleep 600 & wait"], cwd=tmp_path)

        with suppress(asyncio.CancelledError):
            await deploy()

    with tenure.testing.cluster() as cluster:
        running = asyncio.create_task(tenure.testing.run(handler))
        await eventually((tmp_path / "begun").exists)
        cluster.kill("test")
        assert len((await running).in_doubt) == 1


def test_step_replays_its_command(tmp_path: Path) -> None:
    def handler(run: tenure.SyncRun) -> str:
        @tenure.step
        def build() -> subprocess.CompletedProcess[str]:
            return run.command(["tee", "-a", "log"], cwd=tmp_path, input="once", capture_output=True, text=True)

        return build().stdout

    ended = tenure.testing.run(handler, crash_after=1, attempts=2)
    assert (ended.attempts, ended.result, (tmp_path / "log").read_text()) == (2, b"once", "once")


def test_explore_waits_for_a_slow_command() -> None:
    outbox: list[bytes] = []

    async def handler(run: tenure.Run) -> None:
        @tenure.effect
        async def send() -> None:
            outbox.append((await run.command(["sh", "-c", "sleep 0.3; echo sent"], capture_output=True)).stdout)

        await send()

    tenure.testing.explore(handler, effects={"email": outbox}, faults=["crash"]).assert_ok()
