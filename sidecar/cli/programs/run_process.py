"""Executes one run of a job as a process, and interprets its exit status.

The program runs in its own process group and shares the worker's standard output. It receives the run's details as JSON
on standard input. The details that shell scripts need most are also in environment variables. The following variables
name files in a temporary directory, which is removed after the run:

* ``TENURE_RESULT_FILE``: the program writes its result here.
* ``TENURE_CHECKPOINT_FILE``: holds the checkpoint of earlier attempts. If this attempt fails, the file's content is
  passed to the next attempt.
* ``TENURE_COST_FILE``: each line, such as ``usd=0.012 tokens=4000``, adds to the run's cost (cost_file.py).

Exit statuses:

* 0: success, unless the program was told to stop. It may have left work out, so that counts as death by SIGTERM.
* 64, 65, 78, 126, 127: permanent failure (EX_USAGE, EX_DATAERR, EX_CONFIG, not executable, not found). Only 65 is
  a verdict on the run's own input, so only that lets the run's group continue.
* 79: deferred. The run starts again later, without using up an attempt. The first line of ``TENURE_NOT_NOW_FILE`` may
  give the delay and a shared limit to hold ("30", "2m limit=openai"), and the remaining lines may give the reason. An
  at_most_once job starts again only if the program has created ``TENURE_NOTHING_DONE_FILE``.
* 75, any other status, or a signal: failure, which is retried according to the job's retry policy.
"""

from __future__ import annotations

import asyncio
import base64
import json
import math
import os
import signal
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tenure._jobs.commands.child import GuardedChild

from sidecar.cli.programs.cost_file import CostFile
from sidecar.cli.terminal.outlet import NonBlockingOutput
from sidecar.files import times

RESULT_BYTES_MAX = 900_000
CHECKPOINT_BYTES_MAX = 900_000
ERROR_BYTES_MAX = 4_096
PERMANENT = frozenset({64, 65, 78, 126, 127})
GIVEN_UP = 65
NOT_NOW = 79
SIGTERM_STATUS = 143
NOT_NOW_BYTES_MAX = 1_024
STILL_AT_WORK = "may still be at work"
PIPE_BYTES = 65_536
PIPE_READS_MAX = 16
FULL_POLL_S = 0.05
# If the program exits with status 0 and leaves processes behind, they are killed at the latest REPORT_S before the
# run's deadline. The worker then waits at most ABANDON_S for them to exit.
REPORT_S = 1.0
ABANDON_S = 0.25
LEFTOVERS_POLL_S = 0.02
_CLOSED = -1  # in place of a file descriptor


@dataclass(frozen=True, kw_only=True)
class RunDetails:
    """The details of a run that the program receives. ``deadline_wall_ms`` uses this machine's wall clock."""

    tenant: str
    job: str
    run_id: str
    due_wall_ms: int
    sequence: int
    attempt: int
    token: int
    idempotency_key: str
    deadline_wall_ms: int
    traceparent: str
    payload: bytes
    checkpoint: bytes
    due_local: str = ""
    zone: str = "UTC"
    group: str = ""

    def environment(self) -> dict[str, str]:
        return {
            "TENURE_RUN_ID": self.run_id, "TENURE_JOB": self.job, "TENURE_TENANT": self.tenant,
            "TENURE_DUE": times.rfc3339(self.due_wall_ms), "TENURE_DUE_MS": str(self.due_wall_ms),
            "TENURE_DUE_LOCAL": self.due_local, "TENURE_ZONE": self.zone, "TENURE_GROUP": self.group,
            "TENURE_ATTEMPT": str(self.attempt), "TENURE_FENCING_TOKEN": str(self.token),
            "TENURE_IDEMPOTENCY_KEY": self.idempotency_key, "TENURE_DEADLINE_MS": str(self.deadline_wall_ms),
            "TENURE_TRACEPARENT": self.traceparent, "TRACEPARENT": self.traceparent,
        }  # fmt: skip

    def as_json(self) -> bytes:
        """Encode the details as JSON. ``payload`` is null unless it is UTF-8, but ``payload_base64`` is always set."""
        return json.dumps(
            {
                "tenant": self.tenant, "job": self.job, "run_id": self.run_id,
                "due": times.rfc3339(self.due_wall_ms), "due_ms": self.due_wall_ms, "sequence": self.sequence,
                "due_local": self.due_local, "zone": self.zone, "group": self.group,
                "attempt": self.attempt, "fencing_token": self.token, "idempotency_key": self.idempotency_key,
                "deadline_ms": self.deadline_wall_ms, "traceparent": self.traceparent, "payload": text_of(self.payload),
                "payload_base64": base64.b64encode(self.payload).decode(),
                "checkpoint_base64": base64.b64encode(self.checkpoint).decode(),
            },
            ensure_ascii=False,
        ).encode() + b"\n"  # fmt: skip


def text_of(data: bytes) -> str | None:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


@dataclass(frozen=True)
class Outcome:
    """The outcome of a run's program.

    ``status`` is the exit status, or 128 + n for signal n. ``state`` is the new checkpoint, or None if unchanged.
    """

    status: int
    error: str
    result: bytes
    state: bytes | None
    # A warning for the worker's operator. Usually empty.
    remark: str = ""
    # True if some processes are still running and could not be killed.
    still_running: bool = False
    # True if the guard killed the program because the worker's session may have expired.
    overdue: bool = False
    # For a deferral, the requested delay as text (empty if the program gave none). None if the run was not deferred.
    later: str | None = None
    # True if the program declared that it has had no effect yet.
    nothing_done: bool = False
    # The reason why the result file of a success is unusable. Usually empty.
    not_kept: str = ""

    @property
    def succeeded(self) -> bool:
        return self.status == 0

    @property
    def retryable(self) -> bool:
        return self.status not in PERMANENT


class StderrForwarder:
    """Forwards a program's standard error to the worker's, and keeps the last part for the error message.

    If nothing reads the worker's standard error, the program blocks but the worker does not.
    """

    def __init__(self, source: int, onward: NonBlockingOutput) -> None:
        self.kept = bytearray()
        self._source = source
        self._onward = onward
        self._loop = asyncio.get_running_loop()
        os.set_blocking(source, False)
        self._loop.add_reader(source, self._on_readable)

    def _on_readable(self) -> None:
        """Forward a chunk. While the worker's output is full, stop reading instead, so that the program blocks."""
        if not self._onward.full:
            self._read()
            return
        self._loop.remove_reader(self._source)
        self._loop.call_later(FULL_POLL_S, self._resume_reading)

    def _resume_reading(self) -> None:
        if self._source != _CLOSED:
            self._loop.add_reader(self._source, self._on_readable)

    def _read(self) -> bool:
        """Forward one chunk of output. Return False if none was available."""
        if self._source == _CLOSED:
            return False
        try:
            data = os.read(self._source, PIPE_BYTES)
        except BlockingIOError:
            return False
        if not data:  # end of file
            self._close()
            return False
        self._onward.write(data)
        self.kept += data
        del self.kept[:-ERROR_BYTES_MAX]
        return True

    def read_all(self) -> None:
        """Drain the pipe after the program exits. The read is bounded, since descendants may keep writing."""
        for _ in range(PIPE_READS_MAX):
            if not self._read():
                return

    def detach(self) -> None:
        """Let `cat` forward the rest, so that background processes get no SIGPIPE when the worker exits."""
        if self._source == _CLOSED:
            return
        streams = [(os.POSIX_SPAWN_DUP2, self._source, 0), (os.POSIX_SPAWN_DUP2, self._onward.fileno(), 1)]
        os.set_blocking(self._source, True)
        try:
            # Its own group keeps Ctrl-C away from it. The kernel reaps it (GuardedChild.adopt_orphans).
            os.posix_spawnp("cat", ["cat"], {}, file_actions=streams, setpgroup=0)
        except OSError:
            os.set_blocking(self._source, False)  # The worker forwards the output for as long as it runs.
        else:
            self._close()

    def _close(self) -> None:
        self._loop.remove_reader(self._source)
        os.close(self._source)
        self._source = _CLOSED


class RunProcess:
    """The program of one run. Use it as an asynchronous context manager, which cleans up its processes and files."""

    def __init__(
        self,
        program: str,
        arguments: list[str],
        details: RunDetails,
        safe_until: Callable[[], float],
        onward: NonBlockingOutput,
        *,
        keep_background: bool = False,
    ) -> None:
        """Prepare the run without starting the program.

        ``safe_until`` returns the time until which this worker is sure to own the run, on the clock of ``tenure.now``.
        The program's standard error is forwarded to ``onward``.
        """
        self._command = [program, *arguments]
        self._details = details
        self._safe_until = safe_until
        self._onward = onward
        self._keep = keep_background
        self._kill_at = math.inf
        self.is_running = True  # until the program itself has exited. Its descendants may run for longer.

    async def __aenter__(self) -> RunProcess:
        """Start the program. Raise NotStarted on failure."""
        self._directory = tempfile.TemporaryDirectory(prefix="tenure-run-", ignore_cleanup_errors=True)
        try:
            self._state = Path(self._directory.name) / "checkpoint"
            self._result = Path(self._directory.name) / "result"
            self._later = Path(self._directory.name) / "not_now"
            self._nothing_done = Path(self._directory.name) / "nothing_done"
            self.costs = CostFile(Path(self._directory.name) / "cost")
            if self._details.checkpoint:
                self._state.write_bytes(self._details.checkpoint)
            files = {
                "TENURE_CHECKPOINT_FILE": str(self._state), "TENURE_RESULT_FILE": str(self._result),
                "TENURE_NOT_NOW_FILE": str(self._later), "TENURE_COST_FILE": str(self.costs.path),
                "TENURE_NOTHING_DONE_FILE": str(self._nothing_done),
            }  # fmt: skip
            self._start(self._details.environment() | files)
        except BaseException:
            self._directory.cleanup()
            raise
        return self

    def _start(self, environment: Mapping[str, str]) -> None:
        stderr_read, stderr_write = os.pipe()
        try:
            with tempfile.TemporaryFile() as stdin:  # Unlike a pipe, a file cannot block if the program never reads it.
                stdin.write(self._details.as_json())
                stdin.seek(0)
                self.child = GuardedChild(
                    self._command, environment, self._safe_until, directory=self._directory.name, stdin=stdin.fileno(),
                    stderr=stderr_write, keep_background=self._keep,
                )  # fmt: skip
        except BaseException:
            os.close(stderr_read)
            raise
        finally:
            os.close(stderr_write)
        self._stderr = StderrForwarder(stderr_read, self._onward)

    async def __aexit__(self, *error: Any) -> None:
        try:
            await self.child.__aexit__(*error)
        finally:
            self._stderr.read_all()
            if self._keep:
                self._stderr.detach()
            self._directory.cleanup()

    async def wait(self, time_left: Callable[[], float] = lambda: math.inf) -> Outcome:
        """Wait until the program and all its descendants have exited, and return the outcome. May raise NotStarted.

        After exit status 0, the wait ends early enough to report the success within ``time_left()`` seconds.
        """
        code = await self.child.wait()
        self.is_running = False
        if code == 0 and not self._keep:
            await self._end_leftovers(time_left)
        await self.child.wait_descendants()
        self._stderr.read_all()
        return self._build_outcome(code)

    async def _end_leftovers(self, time_left: Callable[[], float]) -> None:
        """Wait for the descendants of a successful program. Kill them in time to report the success (see REPORT_S)."""
        all_exited = asyncio.ensure_future(self.child.wait_descendants())
        await asyncio.wait({all_exited}, timeout=LEFTOVERS_POLL_S)
        while not all_exited.done() and time_left() > REPORT_S and time.monotonic() < self._kill_at:
            await asyncio.wait({all_exited}, timeout=LEFTOVERS_POLL_S)
        if not all_exited.done():
            self.child.stop(0)  # SIGKILL without a grace period
            # Keep at least half of the remaining time for the report.
            await asyncio.wait({all_exited}, timeout=min(ABANDON_S, time_left() / 2))
            self.child.abandon()

    def stop(self, within_s: float) -> None:
        """Send SIGTERM to the program, and SIGKILL to any processes left after ``within_s`` seconds."""
        self._kill_at = min(self._kill_at, time.monotonic() + within_s)
        self.child.stop(within_s)

    def _build_outcome(self, code: int) -> Outcome:
        """Collect the outcome from the exit code (-n for signal n) and the files that the program wrote."""
        status = code if code >= 0 else 128 - code
        if status == 0 and self.child.was_signalled:
            status = SIGTERM_STATUS
        result = b""
        checkpoint = None
        remarks = []
        if self.child.left:
            remarks.append(f"it left processes behind, which were ended: {'; '.join(self.child.left)}")
        if self.child.stuck:
            remarks.append(f"{STILL_AT_WORK}: {'; '.join(self.child.stuck)}")

        if status == 0:
            result, problem = read_bounded(self._result, RESULT_BYTES_MAX)
        else:
            found, problem = read_bounded(self._state, CHECKPOINT_BYTES_MAX)
            if found and found != self._details.checkpoint:
                checkpoint = found
        remark = "; ".join(filter(None, [*remarks, problem]))

        error = self._error(code) if status else ""
        deferral = None
        nothing_done = False
        if status == NOT_NOW:
            content, _warning = read_bounded(self._later, NOT_NOW_BYTES_MAX)
            deferral, _, reason = content.decode(errors="replace").partition("\n")
            error = reason.strip() or error
            nothing_done = os.path.lexists(self._nothing_done)
        return Outcome(
            status=status,
            error=error,
            result=result,
            not_kept="" if status else problem,
            state=checkpoint,
            remark=remark,
            still_running=bool(self.child.stuck),
            overdue=self.child.overdue,
            later=deferral,
            nothing_done=nothing_done,
        )

    def _error(self, code: int) -> str:
        """Return the error message: how the program ended, and as much of the end of its standard error as fits."""
        how = f"exit status {code}" if code >= 0 else f"ended by {signal_name(-code)}"
        if code == 0:
            how += " after a stop signal"
        if self.child.stuck:
            how += f" ({STILL_AT_WORK}: {'; '.join(self.child.stuck)})"
        output = self._stderr.kept.decode(errors="replace").strip()
        text = f"{how}: {output}" if output else how
        while len(text.encode()) > ERROR_BYTES_MAX:  # Keep the end of the output, which matters most.
            output = output[max(1, len(output) // 8) :]
            text = f"{how}: ...{output}"
        return text


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # Real-time signals have no name.
        return f"signal {number}"


def read_bounded(path: Path, bytes_max: int) -> tuple[bytes, str]:
    """Read a file without ever blocking. Return its content and a warning, which is empty on success.

    The content is empty if the file is missing, unreadable or larger than ``bytes_max``.
    """
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            data = file.read(bytes_max + 1) or b""
    except FileNotFoundError:
        return b"", ""
    except OSError as error:
        return b"", f"{path.name} is not kept: {error.strerror}"
    if len(data) > bytes_max:
        return b"", f"the {path.name} is not kept: it has more than {bytes_max} bytes (a fixed limit)"
    return data, ""
