"""The program of a run: what it is told, what its end means, and that nothing of it is left."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import tenure

from sidecar.cli.programs.run_process import Outcome, RunDetails, RunProcess
from sidecar.cli.programs.worker import failure
from sidecar.cli.terminal.outlet import FULL_BYTES, NonBlockingOutput, standard_error
from tests.support.processes import alive
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process

DETAILS = RunDetails(
    tenant="acme", job="digest", run_id="r7", due_wall_ms=1_774_767_600_000, sequence=0, attempt=2, token=7,
    idempotency_key="job/digest/1", deadline_wall_ms=1_774_767_660_000, traceparent="00-aa-bb-01",
    payload=b'{"a": 1}', checkpoint=b"page 3",
)  # fmt: skip


def safe() -> float:
    return tenure.now() + 60


def process(script: str, details: RunDetails = DETAILS, onward: NonBlockingOutput | None = None) -> RunProcess:
    return RunProcess("/bin/sh", ["-c", script], details, safe, onward or standard_error())


async def ended(script: str, details: RunDetails = DETAILS) -> Outcome:
    async with process(script, details) as run:
        return await run.wait()


def exists(named_in: Path) -> bool:
    """The folder of the file whose name stands there."""
    return Path(named_in.read_text().strip()).parent.exists()


async def test_command_receives_run_context(tmp_path: Path) -> None:
    names = "RUN_ID JOB TENANT DUE DUE_MS ATTEMPT FENCING_TOKEN IDEMPOTENCY_KEY DEADLINE_MS TRACEPARENT"
    shown = " ".join(f"$TENURE_{name}" for name in names.split(" "))
    script = f'cd {tmp_path}; cat > stdin; echo "{shown} $TRACEPARENT" > env; cp "$TENURE_CHECKPOINT_FILE" state'
    assert (await ended(script)).succeeded
    assert (tmp_path / "env").read_text().split() == [
        "r7", "digest", "acme", "2026-03-29T07:00:00Z", "1774767600000", "2", "7", "job/digest/1", "1774767660000",
        "00-aa-bb-01", "00-aa-bb-01",
    ]  # fmt: skip
    told = json.loads((tmp_path / "stdin").read_text())
    assert (told["payload"], told["run_id"], told["attempt"], told["due"]) == (
        '{"a": 1}',
        "r7",
        2,
        "2026-03-29T07:00:00Z",
    )
    assert (tmp_path / "state").read_text() == "page 3"


async def test_result_is_read_from_result_file() -> None:
    done = await ended('printf done > "$TENURE_RESULT_FILE"; echo new > "$TENURE_CHECKPOINT_FILE"')
    assert (done.status, done.result, done.state, done.error) == (0, b"done", None, "")
    large = await ended('head -c 900001 /dev/zero > "$TENURE_RESULT_FILE"')
    assert large.status == 0
    assert "more than 900000 bytes" in large.remark
    assert (large.result, large.not_kept) == (b"", large.remark)


@pytest.mark.parametrize(
    ("status", "retryable"), [(1, True), (75, True), (64, False), (65, False), (78, False), (126, False), (127, False)]
)
async def test_exit_status_decides_retryability(status: int, retryable: bool) -> None:
    failed = await ended(f"echo no such document >&2; exit {status}")
    assert (failed.status, failed.retryable) == (status, retryable)
    assert failed.error == f"exit status {status}: no such document"


@pytest.mark.parametrize(
    ("written", "after", "reason"),
    [
        ("", 0, "exit status 79: busy"),
        ("90", 90, "exit status 79: busy"),
        ("2m\\n429 of the\\nmodel\\n", 120, "429 of the\nmodel"),
        ("soon", 0, "exit status 79: busy (TENURE_NOT_NOW_FILE: after must be a duration"),
    ],
)
async def test_not_now_file_defers_the_run(written: str, after: float, reason: str) -> None:
    told = failure(await ended(f'printf "{written}" > "$TENURE_NOT_NOW_FILE"; echo busy >&2; exit 79'))
    assert isinstance(told, tenure.NotNow)
    assert told.after == after and str(told).startswith(reason)


@pytest.mark.parametrize(("written", "limit"), [("30", None), ("30 limit=model", "model")])
async def test_deferral_applies_only_to_named_limit(written: str, limit: str | None) -> None:
    deferral = failure(await ended(f'echo "{written}" > "$TENURE_NOT_NOW_FILE"; exit 79'))
    assert isinstance(deferral, tenure.NotNow)
    assert (deferral.after, deferral.limit) == (30, limit)


@pytest.mark.parametrize(
    ("line", "limit", "reason"),
    [
        ("40 limit=api some reason", "api", "some reason; busy"),
        ('40 limit="search api" it\'s "full"', "search api", 'it\'s "full"; busy'),
        ("40 limit= some reason", None, "some reason; busy (TENURE_NOT_NOW_FILE: no limit is held"),
        ('40 limit="api some reason', None, '"api some reason; busy (TENURE_NOT_NOW_FILE: no limit is held'),
    ],
)
async def test_deferral_reason_is_not_parsed_as_limit_name(line: str, limit: str | None, reason: str) -> None:
    deferral = failure(await ended(f'printf "%s\\nbusy" {shlex.quote(line)} > "$TENURE_NOT_NOW_FILE"; exit 79'))
    assert isinstance(deferral, tenure.NotNow)
    assert (deferral.after, deferral.limit) == (40, limit)
    assert str(deferral).startswith(reason)


async def test_failed_run_keeps_its_checkpoint() -> None:
    failed = await ended('printf "page 4" > "$TENURE_CHECKPOINT_FILE"; exit 1')
    assert failed.state == b"page 4"
    assert (await ended("exit 1")).state is None
    killed = await ended("kill -9 $$")
    assert (killed.status, killed.retryable, killed.error) == (137, True, "ended by SIGKILL")


async def test_error_contains_tail_of_stderr() -> None:
    failed = await ended("yes ä | head -n 5000 >&2; echo the cause >&2; exit 3")
    assert failed.error.endswith("the cause")
    assert failed.error.startswith("exit status 3: ")
    assert len(failed.error.encode()) <= 4_096


async def test_command_may_ignore_stdin() -> None:
    large = replace(DETAILS, payload=bytes(65_536))
    assert (await ended("exit 0", large)).succeeded
    assert (await ended("exec <&-; sleep 0.1", large)).succeeded


async def test_stop_signals_all_processes_then_kills_them(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    async with process(f"sleep 600 & echo $! > {pids}; trap 'exit 9' TERM; while :; do sleep 0.05; done") as run:
        await eventually(lambda: pids.exists() and pids.read_text().strip())
        run.stop(30)
        assert (await run.wait()).status == 9
    deaf = tmp_path / "deaf"
    async with process(f"trap '' TERM; echo $$ > {deaf}; while :; do sleep 0.05; done") as run:
        await eventually(lambda: deaf.exists() and deaf.read_text().strip())
        run.stop(0.01)
        killed = await run.wait()
        assert (killed.status, killed.overdue) == (128 + signal.SIGKILL, False)
    assert not alive(int(pids.read_text()))
    assert not alive(int(deaf.read_text()))


async def test_background_process_does_not_delay_completion() -> None:
    async with asyncio.timeout(30):
        done = await ended("sleep 600 & exit 0")
    assert done.succeeded
    assert "left processes behind, which were ended: " in done.remark
    assert "sleep 600" in done.remark


async def test_unkillable_process_is_named_in_error() -> None:
    async with process("echo the cause >&2; exit 3") as run:
        await run.wait()
        run.child.stuck.append("4711 sudo backup")
        failed = await run.wait()
    assert failed.still_running
    assert failed.error == "exit status 3 (may still be at work: 4711 sudo backup): the cause"


@pytest.fixture
def unread() -> Iterator[tuple[int, NonBlockingOutput]]:
    """An outlet that nobody reads, and the other end of it."""
    there, here = os.pipe()
    try:
        yield there, NonBlockingOutput(here)
    finally:
        os.close(there)


async def test_unread_output_blocks_child_but_not_event_loop(
    unread: tuple[int, NonBlockingOutput], tmp_path: Path
) -> None:
    """As with Ctrl-S: nothing is lost, little is kept in memory, and the event loop goes on."""
    there, onward = unread
    written = tmp_path / "written"
    size = 20 * FULL_BYTES
    os.set_blocking(onward.fileno(), False)
    before = os.write(onward.fileno(), bytes(size))  # an empty pipe could take all that fills the outlet
    os.set_blocking(onward.fileno(), True)
    async with process(f"head -c {size} /dev/zero >&2; touch {written}; echo the end >&2", onward=onward) as run:
        await eventually(lambda: onward.full)
        ending = asyncio.ensure_future(run.wait())
        assert not await asyncio.to_thread(onward.drain, 0.5)
        assert not written.exists()
        heard = await asyncio.to_thread(read_until, there, b"the end\n")
        assert len(heard) == before + size + len(b"the end\n")
        assert (await ending).succeeded


def read_until(descriptor: int, end: bytes) -> bytes:
    heard = b""
    while not heard.endswith(end):
        heard += os.read(descriptor, 65_536)
    return heard


async def test_exit_is_detected_while_output_is_blocked(unread: tuple[int, NonBlockingOutput]) -> None:
    _, onward = unread
    onward.write(bytes(2 * FULL_BYTES))
    async with process("echo the cause >&2; exit 3", onward=onward) as run:
        assert (await run.wait()).error == "exit status 3: the cause"


async def test_result_file_may_be_fifo_or_directory() -> None:
    async with asyncio.timeout(30):
        assert (await ended('mkfifo "$TENURE_RESULT_FILE"')).result == b""
        odd = await ended('mkdir "$TENURE_RESULT_FILE"')
    assert odd.remark == "result is not kept: Is a directory"


async def test_unnamed_signal_is_reported_by_number() -> None:
    assert (await ended("kill -40 $$")).error == "ended by signal 40"


async def test_leaving_the_block_kills_the_command(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    folder = tmp_path / "folder"
    with pytest.raises(RuntimeError):
        async with process(f'echo "$TENURE_RESULT_FILE" > {folder}; echo $$ > {pid}; sleep 600'):
            await eventually(lambda: pid.exists() and pid.read_text().strip())
            raise RuntimeError
    assert not alive(int(pid.read_text()))
    assert not exists(folder)


def test_command_does_not_outlive_killed_worker(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    script = f"""
import asyncio
from tests.cli.programs.test_run_process import ended
asyncio.run(ended("sleep 600 & echo $! $$ > {pid}; wait"))
"""
    worker = subprocess.Popen([sys.executable, "-c", script], cwd=Path(__file__).parents[3])
    wait_until(lambda: pid.exists() and pid.read_text().strip(), 30)
    worker.kill()
    worker.wait()
    for each in pid.read_text().split():
        wait_until(lambda: not alive(int(each)), 10)  # noqa: B023


async def test_guard_kills_command_when_run_ownership_expires(tmp_path: Path) -> None:
    """By the guard alone, as when the worker is stopped."""
    until = safe()
    begun = tmp_path / "begun"
    command = ["-c", f"touch {begun}; sleep 600"]
    async with RunProcess("/bin/sh", command, DETAILS, lambda: until, standard_error()) as run:
        await eventually(begun.exists)
        until = tenure.now()
        over = await run.wait()
    assert (over.status, over.overdue) == (128 + signal.SIGKILL, True)
