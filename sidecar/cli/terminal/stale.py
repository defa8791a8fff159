"""Reads without a majority: commands that only display state fall back to the node's last known state.

Rules:
1. Only the commands named in DISPLAYING fall back. A command that changes something never acts on stale state.
2. Once a read fails for lack of a majority, the command uses local reads from then on, so it waits only once.
3. A notice on standard error gives the age of the state before the state is printed.
4. Without --stale, scripts still see a failed read. With text output, the command prints the stale state but exits with
   status 4. With JSON or YAML output, it does not fall back at all.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from sidecar.cli.terminal import failures
from sidecar.cli.terminal.failures import UNREACHABLE, CliError, UsageError
from sidecar.cli.terminal.stubs import cluster_pb2, find_rpc, lease_pb2
from sidecar.text import display
from sidecar.text.durations import rounded_duration

if TYPE_CHECKING:
    import grpc.aio

    from sidecar.cli.terminal.target import Target

# The last word of each command that only displays state.
DISPLAYING = frozenset(
    ("status", "explain", "runs", "audit", "ls", "show", "get", "history", "occurrences", "held", "preview", "members")
)
NOT_CONFIRMED = "READ_NOT_CONFIRMED"
_UNKNOWN_AGE_MS = -1


@dataclass
class _Fallback:
    """The fallback state of one command. ``used`` is true once a read has fallen back to the node's local state."""

    used: bool = False
    announced: bool = False


_fallback: ContextVar[_Fallback | None] = ContextVar("fallback", default=None)


@contextmanager
def allow_fallback(target: Target, command: str) -> Iterator[None]:
    """Let reads in the ``with`` block fall back to stale state, if ``command`` and its options allow that.

    If a read does fall back, and the user has not passed --stale, end the command with status 4 after its output.
    """
    if target.stale and command not in DISPLAYING:
        message = "--stale is only for commands that display state, such as status, explain, ls and show"
        raise UsageError(message)

    fallback = _Fallback()
    accepts_stale = target.stale or not target.json
    may_fall_back = command in DISPLAYING and accepts_stale
    token = _fallback.set(fallback if may_fall_back else None)
    try:
        yield
    except (Exception, SystemExit) as error:
        if target.stale or not fallback.used:
            raise
        # Stale state may have caused this failure, such as "no such job". Print it as a notice, and raise the error
        # about the missing majority below instead.
        if isinstance(error, Exception):
            failure = failures.explain(error)
            if failure is None or not fallback.announced:
                raise
            target.print_notice(f"tenure: in the last known state, {failure.message}")
    finally:
        _fallback.reset(token)

    if fallback.used and not target.stale:
        # Flush now, so that the stale state appears before the error when stdout and stderr go to the same pipe.
        sys.stdout.flush()
        todo = (
            "run 'tenure status' for the cause. Use another node, or "
            "restore a majority (docs/operate/runbook-sidecars.md#no-majority). "
            "--stale accepts this state, also with --json"
        )
        message = "no majority confirmed the state above, so it may be outdated"
        raise CliError(message, reason=NOT_CONFIRMED, status=UNREACHABLE, todo=todo)


async def call(target: Target, channel: grpc.aio.Channel, request: Any) -> Any:
    """Call the RPC that takes ``request``. Fall back to a local read if the current command allows it."""
    import grpc

    rpc = _find_marked_rpc(channel, request)
    fallback = _fallback.get()
    if fallback is None:
        return await rpc(request, timeout=target.timeout)

    if "consistency" not in request.DESCRIPTOR.fields_by_name:
        response = await rpc(request, timeout=target.timeout)
        # The sidecar always answers status and overview requests from its local state. An overview contains a status,
        # which shows whether that state is stale.
        status = getattr(response, "status", response)
        if isinstance(status, cluster_pb2.GetStatusResponse) and status.HasField("stale"):
            _announce(target, fallback, status.node_id, status.stale)
        return response

    # Try a read that a majority confirms, unless one has already failed (rule 2).
    if not fallback.used:
        try:
            return await rpc(request, timeout=target.timeout)
        except grpc.RpcError as error:
            failure = failures.explain(error)
            if failure is None or failure.reason != NOT_CONFIRMED:
                raise
        fallback.used = True
    return await _read_locally(target, fallback, channel, request)


def _find_marked_rpc(channel: grpc.aio.Channel, request: Any) -> Any:
    from sidecar.host.version import FROM_CLI

    return partial(find_rpc(channel, request), metadata=(FROM_CLI,))


async def _read_locally(target: Target, fallback: _Fallback, channel: grpc.aio.Channel, request: Any) -> Any:
    """Read from the node's own state, without a majority. The first such read announces the age of that state."""
    local = type(request)()
    local.CopyFrom(request)
    local.consistency = lease_pb2.CONSISTENCY_LOCAL
    if fallback.announced:
        return await _find_marked_rpc(channel, local)(local, timeout=target.timeout)

    # If the status includes the age of the state, ``call`` announces it, and ``_announce`` below does nothing.
    status = await call(target, channel, cluster_pb2.GetStatusRequest())
    response = await _find_marked_rpc(channel, local)(local, timeout=target.timeout)
    # The status may lack the age of the state, because the sidecar has only just lost its majority. In that case,
    # take the age from the read's response.
    age_ms = response.read.staleness_ms if hasattr(response, "read") else _UNKNOWN_AGE_MS
    _announce(target, fallback, status.node_id, cluster_pb2.StaleState(age_ms=age_ms))
    return response


def _announce(target: Target, fallback: _Fallback, node: str, stale: cluster_pb2.StaleState) -> None:
    """Print the age of the state to standard error, once for each command."""
    if fallback.announced:
        return
    fallback.announced = True
    if target.json:
        facts = {"node_id": node, "age_ms": stale.age_ms, "restarted": stale.restarted}
        print(display.as_json({"stale": facts}, ascii_only=True), file=sys.stderr, flush=True)
        return
    if stale.age_ms < 0:
        age = "This is its last known state, of unknown age. It may be empty."
    elif stale.restarted:
        age = f"It was restarted, and this is its stored state, last changed {rounded_duration(stale.age_ms)} ago."
    else:
        age = f"This is its last known state, from {rounded_duration(stale.age_ms)} ago."
    target.print_notice(f"STALE: {node} is not in sync with a majority of the cluster. {age}")
