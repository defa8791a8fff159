"""Tracks the writes of one command, so that its error never denies a change that took effect, or still may.

Rules:
1. A write is *open* from when it is sent until the sidecar confirms or definitely rejects it.
2. A command that fails or is interrupted with an open write says that it may still take effect, and how to check.
3. A command that fails after a confirmed write says so. It never exits with status 4, "nothing was done".
4. A rejected repeat of a change that took effect names that change.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from sidecar.cli import BEFORE_EXIT
from sidecar.cli.terminal import failures
from sidecar.cli.terminal.failures import INTERRUPTED, REFUSED, UNKNOWN, UNREACHABLE, CliError
from sidecar.cli.terminal.stubs import audit_pb2, find_rpc
from sidecar.cli.terminal.target import Target
from sidecar.files.times import now_ms
from sidecar.text import display

# Every other write has a request id.
_WITHOUT_ID = ("ChangeMember", "RaiseFeatureLevel", "TransferLeadership")
# The commands whose repeat is rejected, each with its call in the audit log.
_ONLY_ONCE = {
    "approval approve": "DecideApproval", "approval reject": "DecideApproval", "resume": "ClearSwitch",
    "switch clear": "ClearSwitch", "interrupt": "InterruptRun", "job delete": "DeleteJob",
    "job retry": "RetryOccurrence", "job resolve": "ResolveOccurrence", "dedup resolve": "ResolveRecord",
    "lease release": "ReleaseLease", "lease transfer": "TransferLease", "lease retire": "RetireElection",
    "budget raise": "RaiseBudget", "budget delete": "SetBudget", "auth token create": "CreateToken",
    "auth token revoke": "RevokeToken",
}  # fmt: skip
# The commands whose repeat can be a second change.
_TWICE = ("job trigger", "job retry", "job rollback", "budget rollback")
_REPEAT_WITHIN_MS = 86_400_000


class Writes:
    def __init__(self, target: Target, command: str) -> None:
        self._target = target
        self._command = command
        self._started_ms = now_ms()
        self._open: dict[int, Any] = {}  # the requests, by identity, because a retry sends the same one
        self._applied = 0

    async def watch(self, request: Any, call: Awaitable[Any]) -> Any:
        was_open = id(request) in self._open
        self._open[id(request)] = request
        try:
            response = await call
        except Exception as error:
            failure = failures.explain(error)
            if failure is not None and failure.status != UNKNOWN and not was_open:
                del self._open[id(request)]
            raise
        del self._open[id(request)]
        self._applied += 1
        return response

    def correct(self, failure: CliError, given: Mapping[str, Any]) -> None:
        """Make the failure's status and advice true of the whole command."""
        if self._open:
            failure.status = UNKNOWN
            failure.retry_delay_ms = 0
            failure.todo = self._advise()
        elif self._applied:
            failure.status = UNKNOWN if failure.status == UNREACHABLE else failure.status
            failure.retry_delay_ms = 0
            done = f"{display.pluralize(self._applied, 'change')} took effect before this error"
            failure.took_effect = f"{done}, so check the current state before you repeat the command"
        elif self._command in _ONLY_ONCE and (failure.status == REFUSED or failure.facts.get("field") == "by"):
            import grpc
            from tenure._base.errors import TenureError

            with suppress(CliError, TenureError, grpc.RpcError):  # The rejection is true without the note.
                failure.took_effect = asyncio.run(self._find_earlier(_ONLY_ONCE[self._command], given))

    def report_interrupt(self) -> None:
        if self._open:
            message = "interrupted before the sidecar responded"
            failure = CliError(message, reason="OUTCOME_UNKNOWN", status=INTERRUPTED, todo=self._advise())
            print(failure.as_json() if self._target.json else failure.as_text(), file=sys.stderr, flush=True)

    def _advise(self) -> str:
        request = next(iter(self._open.values()))
        call = _call_of(request)
        flags = self._target.connection_flags
        actor = getattr(request, "actor", "")
        kind = "" if call == "ApplyFile" else f" --kind {call}"  # A file has entries of several kinds.
        person = f" --person {display.pasteable(actor)}" if actor else ""
        check = "status" if call in _WITHOUT_ID else f"audit{kind}{person} --limit 10"
        advice = "it is safe to repeat the command. To see whether it took effect"
        if self._command in _TWICE:
            advice = (
                f"repeat the command only if this lists no such change since {display.wall(self._started_ms)[:19]} UTC"
            )
        return f"Once the cluster is back, {advice}:\ntenure {check}{flags}"

    async def _find_earlier(self, call: str, given: Mapping[str, Any]) -> str:
        """Describe the user's last change of this kind, if it has the same reason and fits the command's object."""
        since_ms = self._started_ms - _REPEAT_WITHIN_MS
        request = audit_pb2.ListChangesRequest(call=call, person=given["actor"], since_wall_ms=since_ms)
        async with self._target.channel() as channel:
            response = await find_rpc(channel, request)(request, timeout=self._target.timeout)
        name = given.get("job") or given.get("name") or given.get("key")
        for each in response.changes:
            names = [*each.objects, *(f"{each.tenant}/{part}" for part in each.objects)]
            if not each.refusal and each.reason == (given.get("reason") or "") and (not name or name in names):
                what = f"{call} of {', '.join(filter(None, each.objects)) or each.tenant or 'the fleet'}"
                when = display.wall(each.wall_ms)[:19]
                return f"this try changed nothing, but your earlier {what} took effect at {when} UTC"
        return ""


_current: ContextVar[Writes | None] = ContextVar("writes", default=None)


@contextmanager
def tracking(writes: Writes) -> Iterator[None]:
    token = _current.set(writes)
    BEFORE_EXIT.append(writes.report_interrupt)
    try:
        yield
    finally:
        BEFORE_EXIT.remove(writes.report_interrupt)
        _current.reset(token)


def watch(request: Any, call: Awaitable[Any]) -> Awaitable[Any]:
    """Return the call, tracked if it is a write."""
    writes = _current.get()
    can_change = hasattr(request, "request_id") or _call_of(request) in _WITHOUT_ID
    if writes is None or not can_change or getattr(request, "dry_run", False):
        return call
    return writes.watch(request, call)


def _call_of(request: Any) -> str:
    name: str = request.DESCRIPTOR.name
    return name.removesuffix("Request")
