"""``tenure lock NAME -- COMMAND``: runs any program under a lease.

The program runs only while the lease is held. It receives the fencing token in ``TENURE_FENCING_TOKEN`` and the lease's
name in ``TENURE_LEASE``. The lease is released once the program and all its descendants have exited. If the lease is
about to be lost, the program gets SIGTERM, and then SIGKILL before another holder can acquire the lease (GuardedChild).
Signals sent to ``tenure lock`` are forwarded to the program.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Annotated, NoReturn

from tenure._jobs.commands.child import GuardedChild, NotStarted

from sidecar.cli.programs.cluster_wait import raise_if_not_ready
from sidecar.cli.programs.lease_claim import LeaseClaim, parse_election, report_end, report_if_expiring
from sidecar.cli.programs.lease_wait import LeaseWait
from sidecar.cli.programs.signals import CLEANUP_S, Signals
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import USAGE, CliError
from sidecar.cli.terminal.options import DEFAULT_ADDRESS, AgentAddress, duration
from sidecar.cli.terminal.stubs import election_pb2
from sidecar.cli.terminal.target import Target

if TYPE_CHECKING:
    import tenure
    from tenure import Lease

log = logging.getLogger("tenure")

NOT_ACQUIRED = 75
LOST = 76
NOT_EXECUTABLE = 126
NOT_FOUND = 127
OTHER_SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
# Send SIGKILL this long before the lease's ``safe_until``, so that the kernel has terminated the program by then.
KILL_MARGIN_S = 0.25
CONNECT_S = 10.0
GRACE_S = 3.0

HELP = f"""Run a command while holding a lease, so that only one replica runs it at a time.

The command receives TENURE_FENCING_TOKEN and TENURE_LEASE in its environment. \
If the lease is about to be lost, the command gets SIGTERM, then SIGKILL before another holder can acquire it. \
When an operator transfers the lease, it gets SIGTERM and --stop-wait to clean up. A command that hangs keeps the lease.

--election is for a command that should always run. The cluster then keeps its terms, and reports when it runs \
nowhere or keeps failing.

--wait also covers a sidecar that starts late, an outage, and a pause, drain or kill of NAME, its tenant or the fleet. \
A kill of the lease, its tenant or the fleet ends a running command at once. \
To campaign again after a lost lease, run this under a supervisor that restarts it.

The lease is held until the command and all its descendants have exited, in any session or process group. \
Processes that outlive the command by half a second get SIGTERM, and SIGKILL 3 s later. \
--keep-background leaves them running.

Signals are forwarded to the command. If it is still running --stop-wait after SIGTERM or SIGINT, it gets SIGKILL. \
Ctrl-C at a terminal reaches the command directly.

Exit statuses: the command's own (128 + n when signal n ended it); \
{NOT_ACQUIRED} the lease was not acquired in time; {LOST} the lease was lost or transferred, and the command ended; \
{NOT_EXECUTABLE} and {NOT_FOUND} the command cannot be run or does not exist; 4 no sidecar, leader or majority.
"""


@calling
async def lock(
    target: Target,
    name: Annotated[str, Argument("NAME", help="The lease.")],
    command: Annotated[list[str], Argument("-- COMMAND...", help="The command and its arguments.")],
    wait: Annotated[
        float,
        duration(
            "--wait", forever=True, show_default="tries once", help="How long to wait for the lease, or 'forever'."
        ),
    ] = 0,
    capacity: Annotated[int, Option("--capacity", min=1, max=10_000, help="Maximum concurrent holders.")] = 1,
    priority: Annotated[
        int, Option("--priority", min=-100, max=100, help="Higher priorities acquire first; -100 to 100.")
    ] = 0,
    ttl: Annotated[
        float, duration("--ttl", least=0.5, most=3600, help="Time until a failed machine's lease expires.")
    ] = 15,
    grace: Annotated[
        float | None,
        duration(
            "--grace",
            show_default="3s, at most a third of --ttl",
            help="Time between SIGTERM and SIGKILL when the lease is being lost.",
        ),
    ] = None,
    stop_wait: Annotated[float, duration("--stop-wait", help="How long the command may run after SIGTERM.")] = 20,
    keep_background: Annotated[
        bool, Option("--keep-background", help="Leave the command's background processes running.")
    ] = False,
    election: Annotated[bool, Option("--election", help="Report when nobody leads, or terms keep failing.")] = False,
    owner: Annotated[str, Option("--owner", help="The election's owner. With one, its problems raise alerts.")] = "",
    runbook_url: Annotated[str, Option("--runbook-url", metavar="URL", help="The election's runbook.")] = "",
    address: AgentAddress = DEFAULT_ADDRESS,
) -> None:
    program = find(command[0])
    if grace is None:
        grace = min(GRACE_S, ttl / 3)
    if grace > ttl / 3:
        raise CliError(f"--grace {grace:g} must be at most a third of --ttl {ttl:g}", reason="USAGE", status=USAGE)
    # The command may ignore one of the two stop signals, so neither counts as a copy of the other.
    with Signals([signal.SIGTERM], [signal.SIGINT], others=OTHER_SIGNALS) as signals:
        import tenure

        claim = LeaseClaim(name, capacity, priority, parse_election(election, owner, runbook_url, capacity))

        def connect() -> Awaitable[tenure.Client]:
            # The cancel margin leaves time for the grace period and SIGKILL before the lease can expire.
            return tenure.connect(
                target.address, tenant=target.tenant, credentials=target.credentials(),
                agent=f"lock-{os.getpid()} {command[0]}"[:128], ttl_ms=round(ttl * 1_000), timeout=target.timeout,
                connect_timeout=CONNECT_S, cancel_margin_ms=int(min(grace + KILL_MARGIN_S, ttl / 2) * 1_000),
            )  # fmt: skip

        context: AbstractAsyncContextManager[Lease]
        if wait:
            waiting = LeaseWait(target, name, wait)
            client = await waiting.connect(connect)
            context = waiting.hold(client, claim)
        else:
            client = await connect_once(target, connect)
            context = claim.hold(client, 0)
        async with client:
            under = LeasedCommand(target, signals, [program, *command[1:]], stop_wait, keep_background=keep_background)
            status = await run_under_lease(context, claim, under, wait)
    sys.exit(status)


async def connect_once(target: Target, connect: Callable[[], Awaitable[tenure.Client]]) -> tenure.Client:
    from tenure._base.errors import ConnectError

    try:
        with target.notice_if_slow(target.address, CONNECT_S):
            return await connect()
    except ConnectError:
        await raise_if_not_ready(target, "not acquired")
        raise


def find(program: str) -> str:
    """Return the absolute path of the executable that a shell would run."""
    found = shutil.which(program)
    if found is not None:
        return os.path.abspath(found)
    if os.path.exists(program):
        raise CliError(f"{program} cannot be executed", reason="NOT_EXECUTABLE", status=NOT_EXECUTABLE)
    raise CliError(f"{program}: no such command", reason="NOT_FOUND", status=NOT_FOUND)


async def run_under_lease(
    context: AbstractAsyncContextManager[Lease], claim: LeaseClaim, under: LeasedCommand, wait: float
) -> int:
    """Acquire the lease, run the command, and return its exit status. Map failures to the statuses in HELP."""
    from tenure._base import errors

    try:
        async with context as lease:
            try:
                return await under.run(lease, claim.step_down)
            except NotStarted as error:
                report_end(lease, election_pb2.TERM_END_FAILED, f"the command was not started: {error}")
                raise
    except NotStarted as error:
        raise CliError(f"the command was not started: {error}", reason="NOT_STARTED", status=NOT_EXECUTABLE) from error
    except errors.SwitchedOff as error:
        if not wait:
            raise
        not_acquired(error, wait)
    except errors.LeaseHeld as error:
        not_acquired(error, wait)
    except errors.LeaseLost as error:
        if under.own_status is not None:
            return under.own_status  # The command had already finished when the lease was lost.
        raise lost_error(error.message) from error


def lost_error(cause: str) -> CliError:
    todo = "it may have done part of its work"
    return CliError(f"{cause}; the command was ended", reason="LEASE_LOST", status=LOST, todo=todo)


def not_acquired(error: tenure.TenureError, wait: float) -> NoReturn:
    within = f" within {wait:g} s" if wait else ""
    raise CliError(f"not acquired{within}: {error.message}", reason=error.reason, status=NOT_ACQUIRED) from error


class LeasedCommand:
    """Runs the command while the lease is held."""

    def __init__(
        self, target: Target, signals: Signals, command: list[str], stop_wait_s: float, *, keep_background: bool
    ) -> None:
        self._target = target
        self._signals = signals
        self._command = command
        self._stop_wait_s = stop_wait_s
        self._keep = keep_background
        # A command that reads the terminal must stay in the foreground process group. It gets Ctrl-C directly there.
        self._with_terminal = sys.stdin.isatty()
        # The exit status, if the command exited by itself. As in a shell, signal n is reported as 128 + n.
        self.own_status: int | None = None
        self._is_shutting_down = False

    async def run(self, lease: Lease, step_down: asyncio.Event) -> int:
        """Run the command, wait for it and all its descendants to exit, and return its exit status."""
        variables = {"TENURE_FENCING_TOKEN": str(lease.token), "TENURE_LEASE": lease.name}
        async with GuardedChild(
            self._command, variables, lambda: lease.safe_until if lease.valid else 0.0,
            with_terminal=self._with_terminal, keep_background=self._keep,
        ) as child:  # fmt: skip
            self._signals.forward_to(lambda number: self._forward(child, number))
            stopper = asyncio.create_task(self._stop_for_transfer(child, step_down))
            try:
                code = await child.wait()
                is_transferred = stopper.done()
                status = code if code >= 0 else 128 - code  # Signal n is code -n. Report it as a shell does.
                # An overdue command did not exit by itself: its guard killed it before the lease could expire.
                if not child.overdue and not is_transferred:
                    self.own_status = status
                    self._report_exit(lease, status)
                elif not is_transferred and lease.valid:  # A renewal has arrived, but too late for the command.
                    report_end(lease, election_pb2.TERM_END_SESSION_EXPIRED)

                await child.wait_descendants()
                await self._handle_leftovers(child)
            except asyncio.CancelledError:  # Send SIGTERM now, and SIGKILL before the lease can change hands.
                report_if_expiring(lease)
                child.stop(lease.remaining() - KILL_MARGIN_S)
                await child.wait_descendants()
                if child.stuck:
                    log.error("these processes may still be running without the lease: %s", "; ".join(child.stuck))
                raise
            finally:
                stopper.cancel()
        if is_transferred:
            raise lost_error(f"an operator is transferring the lease {lease.name!r}")
        return status

    async def _stop_for_transfer(self, child: GuardedChild, step_down: asyncio.Event) -> None:
        await step_down.wait()
        child.stop(self._stop_wait_s)

    def _report_exit(self, lease: Lease, status: int) -> None:
        if self._is_shutting_down:
            report_end(lease, election_pb2.TERM_END_SHUTDOWN)
        elif status:
            report_end(lease, election_pb2.TERM_END_FAILED, f"the command exited with status {status}")
        else:
            report_end(lease, election_pb2.TERM_END_RETURNED)

    async def _handle_leftovers(self, child: GuardedChild) -> None:
        """Report the processes that outlived the command, and wait for those that could not be ended."""
        if child.left:
            left = "; ".join(child.left)
            self._target.print_notice(f"tenure lock: the command left processes behind, which were ended: {left}")
        if child.stuck:
            log.error("the lease is kept because these processes are still running: %s", "; ".join(child.stuck))
            await child.wait_until_gone()

    def _forward(self, child: GuardedChild, number: signal.Signals) -> None:
        """Pass a signal on to the command. After a stop signal, kill the command if it outlasts --stop-wait."""
        is_stop = number in (signal.SIGTERM, signal.SIGINT)
        self._is_shutting_down |= is_stop
        if number == signal.SIGINT and self._with_terminal:
            return  # The terminal has already sent this signal to the command.
        child.send(number)
        if is_stop:
            asyncio.get_running_loop().call_later(self._stop_wait_s, child.stop, 0.0)
            self._signals.end_within(self._stop_wait_s + CLEANUP_S, number)
