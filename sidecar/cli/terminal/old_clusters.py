"""Keeps commands away from a cluster below the oldest feature level that is served.

Its sidecars ignore or omit fields, so a dry run could make its change, and 'status' could find no problems.

Rules:
1. A command asks for the sidecar's status once, on its first channel. The commands in EXEMPT do not.
2. A node that is not ready may lack the cluster's state, so only its release counts. The command's own call then
   reports why the node is not ready.
3. If the status is denied or late, the command continues, because an emergency stop must not depend on it. Only a
   dry run insists on the status.
4. 'lock', 'worker' and 'watch' use the Python client, which makes its own check.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass

import click

from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.stubs import Channel, cluster_pb2, find_rpc

# These repeat core/kernel/levels.py, which is slow to import.
LEVEL_NEEDED = 10
RELEASE_NEEDED = "0.10.0"
# The first words of the commands that an upgrade or a rescue needs.
EXEMPT = (["cluster"], ["health"], ["backup", "save"])
WAIT_S = 1.0
REASON = "NOT_ENABLED_YET"


@dataclass
class _Check:
    has_asked: bool = False
    status: cluster_pb2.GetStatusResponse | None = None


_check: ContextVar[_Check | None] = ContextVar("check", default=None)


@contextmanager
def guard(context: click.Context) -> Iterator[None]:
    """Turn on ``check`` in the ``with`` block, unless the command is exempt."""
    words = context.command_path.removeprefix(context.find_root().command_path).split()
    is_exempt = any(words[: len(each)] == each for each in EXEMPT)
    token = _check.set(None if is_exempt else _Check())
    try:
        yield
    finally:
        _check.reset(token)


async def check(channel: Channel, timeout_s: float, *, insist: bool = False) -> None:
    """Raise CliError if the cluster is too old. With ``insist``, also raise the error of a failed status call."""
    import grpc

    state = _check.get()
    if state is None:
        return
    request = cluster_pb2.GetStatusRequest()
    if insist and state.status is None:
        state.status = await find_rpc(channel, request)(request, timeout=timeout_s)
    elif not state.has_asked:
        with suppress(grpc.RpcError):
            state.status = await find_rpc(channel, request)(request, timeout=min(timeout_s, WAIT_S))
    state.has_asked = True
    if state.status is not None and _is_too_old(state.status):
        raise too_old(state.status)


def _is_too_old(status: cluster_pb2.GetStatusResponse) -> bool:
    if status.ready:
        return status.feature_level.level < LEVEL_NEEDED
    return _numbers(status.version) < _numbers(RELEASE_NEEDED)


def _numbers(release: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", release)]


def too_old(status: cluster_pb2.GetStatusResponse) -> CliError:
    return CliError(
        f"the cluster is below feature level {LEVEL_NEEDED}, which this command needs. "
        "Upgrade it as docs/operate/upgrade.md describes. Until then, use the tenure command of its own release",
        reason=REASON,
        facts={"node": f"{status.node_id} runs release {status.version}"},
    )
