"""``tenure worker --job JOB -- COMMAND``: runs any program as the worker for scheduled jobs.

The worker opens a session and starts the command once per run. run_process.py describes the command's input and exit
statuses. A run is reported only after the command and all its descendants have exited, so that attempts never overlap.
The exception is a success (exit status 0), which is reported before the run's deadline even if descendants remain.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from typing import TYPE_CHECKING, Annotated

from tenure._jobs.commands.child import NotStarted
from tenure._jobs.commands.guard import MARGIN_S
from tenure._jobs.commands.run_deadline import OWN_GRACE_S, RunDeadline

from sidecar.cli.programs.cluster_wait import wait_for_cluster
from sidecar.cli.programs.cost_follower import CostFollower
from sidecar.cli.programs.lock import CONNECT_S, find
from sidecar.cli.programs.run_process import GIVEN_UP, SIGTERM_STATUS, Outcome, RunDetails, RunProcess
from sidecar.cli.programs.signals import CLEANUP_S, STOP_SIGNALS, Signals
from sidecar.cli.terminal import job_helpers
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import USAGE, CliError
from sidecar.cli.terminal.options import DEFAULT_ADDRESS, AgentAddress, duration
from sidecar.cli.terminal.outlet import standard_error
from sidecar.cli.terminal.target import Target
from sidecar.files import times

if TYPE_CHECKING:
    import tenure
    from tenure._base.job_values.results import EncodedResult

log = logging.getLogger("tenure")

# An interrupted run has a grace period, within which the worker must acknowledge the interrupt. To leave time for that,
# the worker sends SIGKILL early: by one second or by a quarter of the grace period, whichever is shorter.
ACKNOWLEDGE_S = 1.0
ACKNOWLEDGE_SHARE = 0.25
CHECKPOINT_S = 2.0
# When a machine or service shuts down, the command may get SIGTERM slightly before the worker does. So if the command
# ends with SIGTERM_STATUS, the worker waits up to STOPPING_TOO_S for its own signal before it reports a failure.
STOPPING_TOO_S = 1.0

HELP = """Run any command as the worker for scheduled jobs. Each run starts the command once.

The worker waits without a time limit for a sidecar or a cluster that is still starting.

The command receives TENURE_RUN_ID, TENURE_JOB, TENURE_TENANT, TENURE_DUE (RFC 3339), TENURE_DUE_MS, TENURE_DUE_LOCAL, \
TENURE_ZONE, TENURE_GROUP, TENURE_ATTEMPT, \
TENURE_FENCING_TOKEN, TENURE_IDEMPOTENCY_KEY, TENURE_DEADLINE_MS and TENURE_TRACEPARENT in its environment. The same \
values and the payload arrive as JSON on standard input. The command writes its result to the file TENURE_RESULT_FILE. \
TENURE_CHECKPOINT_FILE holds the previous attempt's state, and its content is passed on if this attempt fails. \
Each file may hold 900,000 bytes. TENURE_DEADLINE_MS is the time of the timeout on this machine's wall clock.

Exit status 0 means success, unless the command got SIGTERM first. \
64, 65, 78, 126 and 127 are permanent failures (usage, data, configuration, cannot be \
run, not found). 75 and all other failures are retried according to the job's policy. The last lines of standard \
error become the error message. In a group, 65 gives the occurrence up, and the group continues. Any other final \
failure is held, and stops the group.

Exit status 79 defers the run: it starts again later without using up an attempt. The first line of the file \
TENURE_NOT_NOW_FILE may give the delay (30, 2m), and the other lines the reason. A first line such as 30 limit=openai \
also holds that shared limit. The name ends at the first space, unless it is in double quotes: limit="search api". \
Text after the name is part of the reason. An at_most_once job starts again only if the command has also \
created the file TENURE_NOTHING_DONE_FILE.

The command can append its cost to the file TENURE_COST_FILE, in lines such as "usd=0.012 tokens=4000". When a budget \
or the job's cap is exhausted, the command gets SIGTERM, and SIGKILL 2 s later.

A run ends when the command and all its descendants have exited, in any session or process group. Processes that \
outlive the command by half a second get SIGTERM, and SIGKILL 3 s later. 'tenure explain' lists them. \
--keep-background leaves them running.

An interrupted run (kill, timeout, operator) gets SIGTERM, and SIGKILL before the job's grace period ends. \
On SIGTERM, SIGHUP or Ctrl-C, the worker takes no new runs. Active runs have --stop-wait to finish, then get \
SIGTERM, and SIGKILL 4 s later. A second signal, over half a second later, skips the wait.
"""


@calling
async def worker(
    target: Target,
    command: Annotated[list[str], Argument("-- COMMAND...", help="The command and its arguments.")],
    job: Annotated[
        list[str],
        Option("--job", metavar="JOB", help="A job name, or a prefix followed by *. Repeatable."),
    ],
    slots: Annotated[int, Option("--slots", min=1, max=1_000, help="Maximum concurrent runs.")] = 1,
    agent: Annotated[
        str, Option("--agent", help="The name that operators see.", show_default="the command's name")
    ] = "",
    version: Annotated[str, Option("--agent-version", help="The agent's version, for selectors.")] = "",
    label: Annotated[
        list[str] | None, Option("--label", metavar="NAME=VALUE", help="For selectors and canaries. Repeatable.")
    ] = None,
    ttl: Annotated[
        float, duration("--ttl", least=0.5, most=3600, help="Time until a failed machine's runs move.")
    ] = 15,
    stop_wait: Annotated[float, duration("--stop-wait", help="How long runs may continue after SIGTERM.")] = 15,
    keep_background: Annotated[
        bool, Option("--keep-background", help="Leave the command's background processes running.")
    ] = False,
    address: AgentAddress = DEFAULT_ADDRESS,
) -> None:
    program = find(command[0])
    tenant, names = jobs_of(target, job)
    labels = dict(pair_of(each) for each in label or [])
    with Signals(STOP_SIGNALS) as signals:
        import tenure
        from tenure._api.client import state_of
        from tenure._base.errors import TenureError
        from tenure._jobs.undefined_jobs import unknown

        client = await wait_for_cluster(
            target,
            lambda: tenure.connect(
                target.address, tenant=tenant, credentials=target.credentials(), version=version, labels=labels,
                agent=(agent or f"worker {command[0]}")[:128], ttl_ms=round(ttl * 1_000), timeout=target.timeout,
                connect_timeout=CONNECT_S,
            ),
        )  # fmt: skip
        async with client:
            serving = CommandWorker(target, program, command[1:], keep_background=keep_background)
            # Make the client's warning about too few slots name this command's flag.
            state_of(client).worker.slot_warning.option = "--slots "
            for name in names:
                client.job(name)(serving.run)
            target.print_notice(f"{client.session_id} serves {', '.join(names)} of {tenant}, {slots} at once")

            # The loop below warns about unknown jobs before any run starts. Disable the client library's own warning,
            # so that it does not appear twice.
            logging.getLogger("tenure.unknown").disabled = True
            if not target.json:
                with contextlib.suppress(TenureError):
                    for name in names:
                        if warning := await unknown(state_of(client).connection, name):
                            target.print_notice(f"tenure worker: warning: {warning}")

            await serving.until_stopped(client, slots, stop_wait, signals)


class CommandWorker:
    """Starts the command for each run."""

    def __init__(self, target: Target, program: str, arguments: list[str], *, keep_background: bool) -> None:
        self._target = target
        self._program = program
        self._arguments = arguments
        self._keep = keep_background
        self._stopping = asyncio.Event()

    async def run(self, run: tenure.Run) -> bytes | EncodedResult:
        """Handle one run. Return its result, or raise an error that determines whether it is retried."""
        from tenure._api.run import state_of

        async with RunDeadline(state_of(run)) as deadline:
            return await self._run_command(run, deadline)

    async def _run_command(self, run: tenure.Run, deadline: RunDeadline) -> bytes | EncodedResult:
        """Run the command to its end. Return its result, or save its checkpoint and raise the error to report."""
        import tenure
        from tenure._api.run import state_of
        from tenure._base.job_values.results import EncodedResult

        details = details_of(run)
        command = RunProcess(
            self._program, self._arguments, details, deadline.kill_at, standard_error(), keep_background=self._keep
        )
        try:
            async with command as process:
                async with CostFollower(run, process) as costs:
                    ended, cancelled = await self._until_ended(run, process, deadline)
                state_of(run).calls.show_leftovers(process.child.left)
                self._print_outcome(details, ended, process.costs.problem)
                if cancelled and ended.still_running and not ended.succeeded and run.interrupted_by_sidecar:
                    # Do not report the run as stopped while its processes are still running.
                    await process.child.wait_until_gone()
        except NotStarted as error:
            # The guard process does not start a command just before the run's deadline. The command is not at fault
            # then, so report the run as never started.
            if not run.valid or run.remaining() <= MARGIN_S:
                state_of(run).started = False
                raise tenure.RunEnded(f"the command was not started: {error}") from error
            raise tenure.Retry(f"the command was not started: {error}") from error

        if ended.succeeded:
            while (task := asyncio.current_task()) and task.cancelling():  # The command had exited before the stop.
                task.uncancel()
            return EncodedResult(not_kept=ended.not_kept) if ended.not_kept else ended.result
        if ended.state is not None and not run.interrupted_by_sidecar:
            # If the checkpoint cannot be saved, the next attempt starts from the previous one.
            with contextlib.suppress(tenure.TenureError, asyncio.CancelledError):
                await run.checkpoint(ended.state, timeout=CHECKPOINT_S)

        # Check this before the shutdown cases below, so that the cluster always learns that the command had no effect.
        if ended.nothing_done:
            raise failure(ended)
        # If the command is not at fault, raise RunEnded, which does not use up one of the job's attempts.
        if cancelled:
            if ended.still_running:
                raise tenure.RunEnded(f"cancelled: {run.interrupt_cause}; {ended.error}")
            raise cancelled
        # If an exhausted budget stopped the command, report that instead of its exit status.
        costs.raise_if_stopped()
        outside_cause = await self._disturbance(run, ended)
        if outside_cause:
            raise tenure.RunEnded(f"cancelled: {outside_cause}; {ended.error}")
        raise failure(ended)

    async def _until_ended(
        self, run: tenure.Run, process: RunProcess, deadline: RunDeadline
    ) -> tuple[Outcome, asyncio.CancelledError | None]:
        """Wait for the command to exit. Return its outcome, and the cancellation if there was one.

        If this task is cancelled, stop the command but keep waiting, because its exit status decides the outcome.
        """
        from tenure._base.runtime.scopes import wait_uninterrupted

        ending = asyncio.ensure_future(process.wait(run.remaining))
        cancelled = await wait_uninterrupted(ending, lambda: process.stop(self._grace_s(deadline)))
        if cancelled and isinstance(ending.exception(), NotStarted):
            raise cancelled
        return ending.result(), cancelled

    @staticmethod
    def _grace_s(deadline: RunDeadline) -> float:
        """Return the delay between SIGTERM and SIGKILL, leaving enough time to report the outcome."""
        left_s = deadline.time_to_stop()
        return left_s - min(ACKNOWLEDGE_S, left_s * ACKNOWLEDGE_SHARE)

    async def _disturbance(self, run: tenure.Run, ended: Outcome) -> str:
        """Return the interrupt cause if the command failed through no fault of its own, and "" otherwise.

        There are two such cases. In the first, the worker stalled for so long that the guard killed the command. In the
        second, a system-wide shutdown sent SIGTERM to both the worker and the command.
        """
        from tenure._session.connection import causes

        if ended.overdue:  # The guard has killed the command.
            is_timeout = run.remaining() <= MARGIN_S
            if is_timeout and not run.cancelled:
                # Wait until the timeout's interrupt cancels this task, so that the run is reported as timed out.
                await asyncio.Event().wait()
            return causes.SESSION_IN_DANGER
        if ended.status == SIGTERM_STATUS:
            # The worker's own SIGTERM may arrive a moment after the command's.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOPPING_TOO_S):
                    await self._stopping.wait()
        return causes.STOPPED if ended.retryable and self._stopping.is_set() else ""

    def _print_outcome(self, details: RunDetails, ended: Outcome, cost_problem: str) -> None:
        # Log an error if processes are still running. --json suppresses notices, and this message must always appear.
        emit = log.error if ended.still_running else self._target.print_notice
        for words in filter(None, (ended.remark, cost_problem, ended.error.partition("\n")[0])):
            emit(f"tenure worker: {details.job} {details.run_id}: {words}")

    async def until_stopped(self, client: tenure.Client, slots: int, wait_s: float, signals: Signals) -> None:
        """Serve jobs until a signal arrives, then wait for active runs until ``wait_s`` or a second signal."""
        loop = asyncio.get_running_loop()
        working = loop.create_task(client.work(slots=slots, finish_timeout=wait_s))
        signal_count = 0

        def stopping(number: int) -> None:
            nonlocal signal_count
            signal_count += 1
            if signal_count == 1:
                self._target.print_notice(f"tenure worker: no new runs; active runs may take {wait_s:g} s")
                signals.end_within(wait_s + OWN_GRACE_S + CLEANUP_S, number)
                self._stopping.set()
            # The first cancellation is graceful, and the second cancels the runs. A third could interrupt reports.
            if signal_count <= 2:
                working.cancel()

        signals.forward_to(stopping)
        with contextlib.suppress(asyncio.CancelledError):
            await working


def failure(ended: Outcome) -> Exception:
    """Return the exception that reports a command's failure or deferral."""
    from tenure._jobs.handler_errors import Permanent, Retry, final_error

    if ended.later is not None:
        return _parse_deferral(ended.later, ended)
    if ended.retryable:
        return Retry(ended.error)
    return Permanent(ended.error) if ended.status == GIVEN_UP else final_error(ended.error)


def _parse_deferral(line: str, ended: Outcome) -> tenure.NotNow:
    """Parse the first line of TENURE_NOT_NOW_FILE, such as '30 limit="search api" too many requests'."""
    import tenure

    after, limit_keyword, rest = line.partition("limit=")
    # Take one word, or a name in double quotes. The rest must stay out of the name, because the viewer role may read
    # the names of limits, but not a command's text.
    name = re.match(r'(?:"([^"]+)"|([^\s"]\S*))(?!\S)', rest)
    limit = None
    if name:
        quoted, bare = name.groups()
        limit = quoted or bare
        rest = rest[name.end() :]

    reason = "; ".join(filter(None, (rest.strip(), ended.error)))
    if limit_keyword and not name:
        reason += ' (TENURE_NOT_NOW_FILE: no limit is held; write limit=NAME or limit="NAME WITH SPACES")'
    try:
        return tenure.NotNow(reason, after=after.strip() or None, nothing_done=ended.nothing_done, limit=limit)
    except tenure.InvalidArgument as error:
        # The delay or the limit is invalid. Defer the run anyway, without them.
        return tenure.NotNow(f"{reason} (TENURE_NOT_NOW_FILE: {error.message})", nothing_done=ended.nothing_done)


def details_of(run: tenure.Run) -> RunDetails:
    return RunDetails(
        tenant=run.tenant, job=run.job, run_id=run.run_id, due_wall_ms=run.due_wall_ms, sequence=run.sequence,
        attempt=run.attempt, token=run.token, idempotency_key=run.idempotency_key,
        deadline_wall_ms=times.now_ms() + round(run.remaining() * 1_000),
        traceparent=run.parent_traceparent or run.traceparent,
        payload=run.payload, checkpoint=run.last_checkpoint or b"", due_local=run.due_local.isoformat(), zone=run.zone,
        group=run.group,
    )  # fmt: skip


def jobs_of(target: Target, jobs: list[str]) -> tuple[str, list[str]]:
    """Return the jobs' tenant and their names or patterns. Raise CliError if they belong to several tenants."""
    found = [job_helpers.split_name(target, each) for each in jobs]
    tenants = {tenant for tenant, _ in found}
    if len(tenants) > 1:
        message = f"a worker's jobs must belong to one tenant, not to {' and '.join(sorted(tenants))}"
        raise CliError(message, reason="USAGE", status=USAGE, todo="start one worker for each tenant")
    return tenants.pop(), list(dict.fromkeys(name for _, name in found))


def pair_of(text: str) -> tuple[str, str]:
    """Split the NAME=VALUE of a --label."""
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise CliError(f"--label is {text!r}; write NAME=VALUE", reason="USAGE", status=USAGE)
    return name, value
