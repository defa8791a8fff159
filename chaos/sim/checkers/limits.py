"""The checker for shared limits. It verifies that no run or request starts unless its limits allow it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from chaos.sim.checkers.repeats import Repeats
from chaos.sim.world.invariants import Checkers
from sidecar.core import commands as c
from sidecar.core.kernel import results
from sidecar.core.kernel.events import Event, Kind

MINUTE_MS = 60_000


@dataclass
class LimitModel:
    maximums: dict[str, int] = field(default_factory=dict)  # maximum for "runs", "starts", "requests" and "tokens"
    trusted: tuple[str, ...] = ()
    held_until_ms: int = 0
    running: set[str] = field(default_factory=set)
    usage: list[tuple[int, str, int]] = field(default_factory=list)  # usage as (time, kind, amount)


class LimitChecker:
    def __init__(self, checkers: Checkers) -> None:
        self._violation = checkers.violation
        self._reach = checkers.world.reach
        self._limits: dict[tuple[str, str], LimitModel] = defaultdict(LimitModel)
        self._queue: dict[str, c.TakeFromLimit] = {}  # in order of arrival
        self._repeats = Repeats()

    def on_apply(
        self, host: str, now_ms: int, request: c.Request[c.Command], result: results.Result, events: Sequence[Event]
    ) -> None:
        """Track an applied request.

        Call this before checking the request's runs, because one command can both change a limit and start a run.
        """
        command = request.command
        for event in events:
            if event.kind is Kind.LIMIT_WAIT_ENDED:
                # Do not count the usage of a request that was granted by a command that changes the limit. The checker
                # cannot tell whether the old or the new maximum applied to that grant.
                if event.cause == "granted":
                    self._on_grant(host, now_ms, self._queue[event.waiter], not isinstance(command, c.SetSharedLimit))
                del self._queue[event.waiter]
        if isinstance(result, results.Rejected):
            return
        if isinstance(command, c.TakeFromLimit) and isinstance(result, results.LimitQueued):
            self._queue[f"{command.tenant}/{command.request}"] = command
        elif isinstance(command, c.TakeFromLimit):
            self._on_grant(host, now_ms, command, True)
        elif isinstance(command, c.SetSharedLimit) and not self._repeats.record(request.key):
            model = self._limits[command.tenant, command.name]
            model.maximums = {
                what: getattr(command, f"{what}_max") for what in ("runs", "starts", "requests", "tokens")
            }
            model.trusted = command.trusted
            model.usage = [each for each in model.usage if model.maximums[each[1]]]
        elif isinstance(command, c.HoldSharedLimit) and not self._repeats.record(request.key):
            own = self._limits[command.tenant, command.name]
            fleet = self._limits["", command.name]
            for model in (own, fleet) if command.tenant in fleet.trusted else (own,):
                model.held_until_ms = max(model.held_until_ms, now_ms + command.for_ms)

    def _on_grant(self, host: str, now_ms: int, take: c.TakeFromLimit, counts: bool) -> None:
        queue = [each for each in (*self._queue.values(), take) if each.tenant == take.tenant]
        if (first := max(queue, key=lambda each: each.priority)) != take:
            self._violation("limit-order", host, f"{take} is granted before {first}")
        amounts = {"requests": take.requests, "tokens": take.tokens} if counts else {}
        for tenant in (take.tenant, ""):
            self._record_usage(host, now_ms, take.request, (tenant, take.name), amounts)

    def on_run_started(self, host: str, event: Event, names: Sequence[str]) -> None:
        for key in ((tenant, name) for name in names for tenant in (event.tenant, "")):
            self._record_usage(host, event.cluster_ms, event.run, key, {"starts": 1})
            model = self._limits[key]
            model.running.add(event.run)
            if 0 < model.maximums.get("runs", 0) < len(model.running):
                self._violation(
                    "shared-limit", host, f"{event.run} is run {len(model.running)} of {key}: {model.maximums}"
                )

    def _record_usage(self, host: str, now_ms: int, who: str, key: tuple[str, str], amounts: dict[str, int]) -> None:
        model = self._limits[key]
        for what in filter(model.maximums.get, amounts):
            self._reach(f"{what} within a limit")
            model.usage.append((now_ms, what, amounts[what]))
            used = sum(amount for at_ms, kind, amount in model.usage if kind == what and at_ms > now_ms - MINUTE_MS)
            if used > model.maximums[what]:
                self._violation(
                    "shared-limit", host, f"{who} makes {used} {what} in a minute of {key}: {model.maximums}"
                )
        if now_ms < model.held_until_ms:
            self._violation("held-limit", host, f"{who} begins {model.held_until_ms - now_ms} ms before {key} opens")

    def on_run_ended(self, event: Event) -> None:
        for model in self._limits.values() if event.kind is Kind.RUN_ENDED else ():
            model.running.discard(event.run)
