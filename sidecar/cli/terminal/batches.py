"""Send one request for each job of a group: preview, confirmation, concurrent calls, and a report of failures.

An item is "active" if it needs a change and has not failed. After ``send``, the active items are those that succeeded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from sidecar.cli.terminal import calls, failures, output, prompts
from sidecar.cli.terminal.failures import REFUSED, UNKNOWN, UNREACHABLE, USAGE, CliError
from sidecar.cli.terminal.options import OutputFormat
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, tenant_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

Call = Callable[[Target, Any, Channel], Awaitable[Any]]

CONCURRENCY = 32
# The number of job names that a list shows without -o wide.
NAMES_MAX = 5
# A request that was rejected for one of these reasons is sent again after the delay that the sidecar suggests.
TRANSIENT = ("OVERLOADED", "NO_LEADER", "JOB_BEHIND")
ATTEMPTS_MAX = 10
REPEAT = "Once the cluster is back, run the command again. Nothing is applied twice."
NOT_SENT = CliError("not sent, because the cluster stopped responding", status=UNREACHABLE, reason="NOT_SENT")


@dataclass
class JobRequest:
    """The request for one job, and its result. ``unchanged`` is the reason why the job needs no request, if any."""

    job: str
    request: Any
    response: Any = None
    failure: CliError | None = None
    unchanged: str = ""
    note: str = ""  # follows the name in lists


@dataclass
class Batch:
    """The requests of one command. ``verb`` names the action in messages, such as "delete"."""

    target: Target
    channel: Channel
    selection: Selection
    verb: str
    items: list[JobRequest]
    dry_run: bool
    noun: str = "job"  # what the items name

    @property
    def active(self) -> list[JobRequest]:
        """The items that need a change and have not failed."""
        return [item for item in self.items if item.failure is None and not item.unchanged]

    @property
    def responses(self) -> list[Any]:
        return [item.response for item in self.active if item.response is not None]

    def print(self, *lines: str) -> None:
        if not self.target.json:
            output.lines(lines)

    def preview(self, *details: str) -> None:
        """Print the jobs that the command will change, followed by ``details``, and the jobs that need no change."""
        count = display.pluralize(len(self.active), self.noun)
        # A selection without a tenant covers all tenants, and prints as */NAME.
        scope = self.selection if self.selection.tenant else f"*{self.selection}"
        self.print(f"{scope}: {count} to {self.verb}", *self._name_lines(self.active), *details)
        for why, items in _group(self.items, lambda item: item.unchanged).items():
            self.print(f"{display.pluralize(len(items), self.noun)} left unchanged: {why}", *self._name_lines(items))

    def confirm(self, *, yes: bool) -> None:
        """Raise CliError unless the user agrees. A dry run and an empty batch need no confirmation."""
        if yes or self.dry_run or not self.active:
            return
        action = f"{self.verb} {display.pluralize(len(self.active), self.noun)}"
        if not prompts.is_interactive(self.target):
            todo = "add --yes to confirm, or --dry-run to see only the preview"
            raise CliError(
                f"this would {action}, and needs confirmation", reason="NOT_CONFIRMED", status=USAGE, todo=todo
            )
        if not prompts.confirm(self.target, f"{action.capitalize()}?"):
            raise CliError("nothing was changed", reason="NOT_CONFIRMED")

    async def send(self, call: Call | None = None) -> None:
        """Send the active requests and record their results. Stop sending when the cluster does not respond."""
        remaining = iter(self.active)

        async def work() -> None:
            """Send items from the iterator that all workers share. Draining it stops the other workers too."""
            for item in remaining:
                await self._send_one(item, call or calls.send)
                if item.failure is not None and item.failure.status in (UNKNOWN, UNREACHABLE):
                    for other in remaining:
                        other.failure = NOT_SENT

        await asyncio.gather(*(work() for _ in range(CONCURRENCY)))

    async def check(self) -> None:
        """Send the active requests as dry runs, and record only their rejections."""

        async def call(target: Target, request: Any, channel: Channel) -> None:
            await calls.send_dry_run(target, request, channel)

        await self.send(call)

    async def _send_one(self, item: JobRequest, call: Call) -> None:
        """Send one request, retry it after transient rejections, and store the response or failure in ``item``."""
        import grpc

        for attempt in range(1, ATTEMPTS_MAX + 1):
            try:
                item.response = await call(self.target, item.request, self.channel)
            except grpc.RpcError as error:
                failure = failures.explain_call(error)
                if failure is None:
                    raise
                if failure.reason in TRANSIENT and attempt < ATTEMPTS_MAX:
                    await asyncio.sleep(failure.retry_delay_ms / 1_000 * attempt)
                    continue
                item.response = None  # It may still hold the response to an earlier dry run.
                item.failure = failure
            return

    def report(self, state: str, *details: str, uncertain: bool = False, **extra: Any) -> None:
        """Print the result, and exit with a non-zero status if any request failed.

        ``state`` describes a changed job, such as "deleted". ``details`` are lines to print after the summary, and
        ``extra`` holds additional fields for JSON output. With ``uncertain``, exit with the status for an unknown
        outcome even if all requests succeeded.
        """
        failed = [item.failure for item in self.items if item.failure is not None]
        if self.target.json:
            self.target.print(self._as_json() | extra)
        count = display.pluralize(len(self.active), self.noun)
        summary = f"dry run, nothing is changed: {count} would be {state}" if self.dry_run else f"{count} {state}"
        unknown = sum(failure.status == UNKNOWN for failure in failed)
        for number, word in ((unknown, "may still take effect"), (len(failed) - unknown, "failed")):
            summary += f", {number} {word}" if number else ""
        self.print(summary, *details)
        for items in _group(self.items, _failure_reason).values():
            self.print(*self._failure_lines(items))

        statuses = {failure.status for failure in failed}
        if uncertain or UNKNOWN in statuses:
            raise SystemExit(UNKNOWN)
        if statuses:
            # A status such as UNREACHABLE tells scripts that nothing was done, so a partial success must not use it.
            some_succeeded = bool(self.active)
            raise SystemExit(REFUSED if some_succeeded else max(statuses))

    def _failure_lines(self, items: Sequence[JobRequest]) -> list[str]:
        """Describe items that failed for the same reason, with the message and the advice of the first."""
        failure = items[0].failure
        assert failure is not None
        count = display.pluralize(len(items), self.noun)
        problem = f"the outcome is unknown for {count}" if failure.status == UNKNOWN else f"cannot {self.verb} {count}"
        lines = [f"{problem}: {failure.message} [{failure.reason}]", *self._name_lines(items)]
        if todo := REPEAT if failure.status == UNKNOWN else failure.todo:
            lines.append(f"  {todo}")
        return lines

    def _name_lines(self, items: Sequence[JobRequest]) -> list[str]:
        shown = items if self.target.output is OutputFormat.WIDE else items[:NAMES_MAX]
        lines = [f"  {display.quote(item.job)}{item.note}" for item in shown]
        more = len(items) - len(shown)
        return [*lines, f"  and {more} more (-o wide lists all)"] if more else lines

    def _as_json(self) -> dict[str, Any]:
        changed = []
        for item in self.active:
            response = {} if item.response is None else calls.as_dict(item.response)
            changed.append({self.noun: item.job} | response)
        unchanged = [{self.noun: item.job, "message": item.unchanged} for item in self.items if item.unchanged]
        failed = [
            {
                self.noun: item.job,
                "reason": item.failure.reason,
                "message": item.failure.message,
                "outcome": item.failure.outcome,
            }
            for item in self.items
            if item.failure is not None
        ]
        return {
            "dry_run": self.dry_run,
            "tenant": self.selection.tenant,
            "changed": changed,
            "unchanged": unchanged,
            "failed": failed,
        }

    async def fetch_usage(self, kind: str) -> tuple[tenant_pb2.Use, tenant_pb2.Use] | None:
        """Return the tenant's and the cluster's usage of a resource, or None if the sidecar does not report it.

        An emergency stop can proceed without this result, because the sidecar checks its limits on each request.
        """
        import grpc

        try:
            response = await calls.send(self.target, tenant_pb2.ListTenantsRequest(), self.channel)
        except grpc.RpcError:
            return None
        own = [each for each in response.tenants if each.tenant == self.selection.tenant]
        uses = []
        for scope in (*own, response.cluster):
            uses += [use for use in scope.uses if use.kind == kind]
        if not uses:
            return None
        tenant_use = uses[0]  # the cluster's usage, if the tenant is not listed
        cluster_use = uses[-1]
        return tenant_use, cluster_use


def _failure_reason(item: JobRequest) -> str:
    if item.failure is None:
        return ""
    return item.failure.reason or "?"


def _group(items: Sequence[JobRequest], key: Callable[[JobRequest], str]) -> dict[str, list[JobRequest]]:
    """Group the items by ``key``, and leave out those whose key is empty."""
    groups: dict[str, list[JobRequest]] = {}
    for item in items:
        if name := key(item):
            groups.setdefault(name, []).append(item)
    return groups
