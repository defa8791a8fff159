"""`Run.command`: a command that stops with its run.

Rules:

* Each command has its own thread and event loop. It is therefore stopped in time even if the handler blocks its event
  loop or ignores the cancellation, and starting it never delays the renewal of the session.
* The worker waits for a command as it does for an executor call (_jobs/leftovers.py), and then stops it.
* A call ends only when the command and all its descendants have exited. It never returns a command that was stopped.
* An error proves that an effect was not done only if that effect has started no command.

`Command._gone` stands for the running command wherever it is tracked. It is finished with ``cancel()``, which two
threads may both call, unlike ``set_result()``. ``run.reporting`` means that the handler has ended, and that the worker
no longer waits for what it has left running.
"""

from __future__ import annotations

import asyncio
import contextlib
import locale
import os
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from typing import Any

from tenure._base import errors
from tenure._base.marks import Mark
from tenure._base.runtime.drivers import IN_LOOP
from tenure._base.runtime.loop import wait
from tenure._base.runtime.scopes import wait_uninterrupted
from tenure._base.runtime.spawned import SpawnTracker
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.commands.run_deadline import RunDeadline
from tenure._jobs.waits import Wait, check_not_closing

StrPath = str | os.PathLike[str]
Completed = subprocess.CompletedProcess[Any]

POLL_S = 0.05
# SIGKILL follows after this share of the time to stop. The worker may send its report after half of that time.
SIGTERM_SHARE = 0.4


async def stop_commands(run: ActiveRun) -> None:
    """Stop the commands that a finished handler has left running, and wait until they are gone."""
    run.reporting = True
    while run.running_commands:  # noqa: ASYNC110  Other threads change the set.
        await asyncio.sleep(POLL_S)


class _DaemonThreads(Executor):
    """Runs each call in a new thread. A pool would queue long commands, and delay the exit of the process."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def work() -> None:
            try:
                future.set_result(function(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001  re-raised in the caller
                future.set_exception(error)

        future.set_running_or_notify_cancel()
        threading.Thread(target=work, name="tenure-command", daemon=True).start()
        return future


@dataclass
class Command:
    """One call of `Run.command`. ``tracker`` is the handler's, which a plain thread does not find by its context."""

    run: ActiveRun
    tracker: SpawnTracker | None
    args: Sequence[StrPath]
    cwd: StrPath | None
    env: Mapping[str, str] | None
    input: str | bytes | None
    capture_output: bool
    text: bool
    check: bool
    _abandoned: threading.Event = field(default_factory=threading.Event)  # set once the caller no longer waits
    _gone: Future[None] = field(default_factory=Future)  # cancelled once the command is gone
    _started: bool = False

    async def run_in_loop(self) -> Completed:
        await check_not_closing(self.run, IN_LOOP)
        with self._tracked():
            work = asyncio.get_running_loop().run_in_executor(_DaemonThreads(), self._work)
            # A cancellation stops the command, and is raised only once the command is gone.
            cancelled = await wait_uninterrupted(work, self._abandoned.set)
            if cancelled:
                work.exception()  # asyncio would log an exception that nobody has retrieved.
                raise cancelled
            return work.result()

    def run_in_thread(self) -> Completed:
        if Wait(self.run).is_too_late():
            raise self._make_stop_error()
        with self._tracked():
            work: Future[Completed] = _DaemonThreads().submit(self._work)
            try:
                return wait(work)
            finally:
                self._abandoned.set()
                work.exception()  # After a KeyboardInterrupt, wait until the command is gone.

    @contextlib.contextmanager
    def _tracked(self) -> Iterator[None]:
        """Tell the worker and the enclosing step or effect about the command. Runs in the caller's context."""
        self._validate()

        # The commands of the enclosing step or effect. Outside of one, this is a set that nothing reads.
        siblings = self.run.durable.commands_of_call()
        siblings.add(self._gone)
        self._register_as_running()
        try:
            yield
        except BaseException as error:
            if not self._started:
                # Nothing has run, so let an enclosing effect count as not done, as it does after an unsent request.
                siblings.remove(self._gone)
                Mark.STOPPED_A_REQUEST.put_on(error)
            has_run_stopped = isinstance(error, errors.RunEnded) or self.run.cancelled
            if has_run_stopped and not self.run.reporting:
                # Keep the run from succeeding, even if the handler catches the error.
                stop = self._make_stop_error()
                self.run.seen_stops.note_error()
                self.run.rejections.setdefault("", stop)
                self.run.durable.reject(stop)
            raise
        finally:
            self._abandoned.set()
            self._gone.cancel()  # This ends the tracking above, also if the command's thread has never started.

    def _register_as_running(self) -> None:
        """Make the worker and any enclosing lease block wait until the command is gone."""
        self.run.running_commands.add(self._gone)
        self._gone.add_done_callback(self.run.running_commands.discard)
        # A new tracker passes the command on to its parents.
        under_caller = SpawnTracker()
        under_handler = SpawnTracker(self.tracker)  # The context of a plain thread lacks the handler's tracker.
        for tracker in (under_caller, under_handler):
            tracker.add_call(self._gone, f"the command {self.args[0]}")

    def _validate(self) -> None:
        self.run.connection.owner.check()
        if os.name != "posix":
            raise errors.InvalidArgument("run.command needs process groups, which Windows lacks. Use WSL or Linux")
        if not isinstance(self.args, list | tuple) or not self.args:
            message = 'run.command uses no shell. Pass a list, such as ["git", "pull"] or ["sh", "-c", script]'
            raise errors.UnsupportedType(message, facts={"field": "args"})
        input_types = (str,) if self.text else (bytes, bytearray, memoryview)
        if self.input is not None and not isinstance(self.input, input_types):
            message = f"input must be text with text=True, and bytes otherwise, not {type(self.input).__name__}"
            raise errors.UnsupportedType(message, facts={"field": "input"})
        if isinstance(self.input, str):
            self.input.encode(locale.getpreferredencoding(do_setlocale=False))  # Fail before the command starts.

    def _must_stop(self) -> bool:
        run = self.run
        return run.cancelled or run.reporting or run.ended or self._abandoned.is_set()

    def _make_stop_error(self) -> errors.RunEnded:
        """Return the error that explains why the command was stopped, or was not allowed to start."""
        has_handler_ended = self.run.reporting or self.run.activity.is_closing
        why = "its handler has ended" if has_handler_ended else "it got a stop signal, or the run might have been lost"
        message = f"run {self.run.run_id} of {self.run.job} stopped its command, because {why}"
        return self.run.find_stop() or errors.RunEnded(message, reason="RUN_INTERRUPTED")

    def _work(self) -> Completed:
        """Run the command to its end. This is the body of the command's own thread."""
        try:
            with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
                completed = runner.run(self._supervise())
        finally:
            self._gone.cancel()  # The caller may never resume, because its event loop is blocked or closed.
        if self.check:
            completed.check_returncode()
        return completed

    async def _supervise(self) -> Completed:
        """Start the command under a guard and return its result. Raise RunEnded if it had to be stopped."""
        # Imported here, because the guard needs POSIX signals and a C library.
        from tenure._jobs.commands.child import GuardedChild, NotStarted
        from tenure._jobs.commands.guard import MARGIN_S

        run = self.run
        output = subprocess.PIPE if self.capture_output else None
        stdin = subprocess.DEVNULL if self.input is None else subprocess.PIPE
        if not run.valid or run.reporting:
            raise self._make_stop_error()
        try:
            async with RunDeadline(run) as deadline, GuardedChild(
                [os.fspath(each) for each in self.args], {}, deadline.kill_at, cwd=self.cwd, text=self.text,
                inherited=os.environ if self.env is None else self.env, stdin=stdin, stdout=output, stderr=output,
            ) as child:  # fmt: skip
                self._started = True
                streams = asyncio.wrap_future(_DaemonThreads().submit(child.communicate, self.input))
                while not streams.done() and not self._must_stop():
                    await asyncio.wait({streams}, timeout=POLL_S)

                # A future can be cancelled only while it is unfinished.
                is_still_running = streams.cancel()
                if is_still_running:
                    child.stop(within_s=self._seconds_until_sigkill(deadline))
                await child.wait_until_gone()
                run.calls.show_leftovers(child.left)

                if child.errno:
                    raise NotStarted from OSError(child.errno, os.strerror(child.errno), os.fspath(self.args[0]))
                status = await child.wait()
                has_ended_by_itself = not (streams.cancelled() or child.overdue or child.was_signalled)
                if has_ended_by_itself:
                    return subprocess.CompletedProcess(self.args, status, *streams.result())
        except NotStarted as error:
            self._started = False
            # Raise the system's error, as subprocess.run would. There is none if the deadline had already passed.
            if error.__cause__ is not None:
                raise error.__cause__ from None

        # The command was stopped. The guard kills it up to MARGIN_S before the run's deadline, so wait for that
        # deadline. The attempt then counts as a timeout.
        if not run.cancelled and run.remaining() <= MARGIN_S:
            await asyncio.sleep(MARGIN_S)
        raise self._make_stop_error()

    def _seconds_until_sigkill(self, deadline: RunDeadline) -> float:
        left_s = deadline.time_to_stop()
        if self.run.reporting:  # The handler has ended, and its report must be sent before the run times out.
            left_s = min(left_s, self.run.remaining())
        return left_s * SIGTERM_SHARE
