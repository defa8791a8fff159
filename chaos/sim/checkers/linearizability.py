"""An independent linearizability check of the requests that simulated agents sent and the responses they received.

It records them in the format of ``chaos/history.py`` and passes them to ``chaos.checking``. It does not use the log or
the other checkers.

It covers leases and records, in simulations without jobs. A transfer counts as a release by one session and an acquire
by the other. Records that an operator resolved are excluded, because no client operation explains that change.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from chaos.checking import linearizability
from chaos.history import Belief, Operation
from chaos.sim.world.world import World
from sidecar.core.commands import (
    AcquireLease,
    BeginRecord,
    Command,
    CompleteRecord,
    FailRecord,
    ReleaseLease,
    ResolveRecord,
    TransferLease,
)
from sidecar.core.kernel.results import (
    BeginOutcome,
    Done,
    LeaseGranted,
    LeaseTransferred,
    Reason,
    RecordBegun,
    RecordCompleted,
    Rejected,
)

_ACTIONS: dict[type, tuple[str, str]] = {
    AcquireLease: ("acquire", "lease"),
    ReleaseLease: ("release", "lease"),
    TransferLease: ("release", "lease"),
    BeginRecord: ("begin", "record"),
    CompleteRecord: ("complete", "record"),
    FailRecord: ("fail", "record"),
}


class LinearizabilityChecker:
    def __init__(self, world: World) -> None:
        self._world = world
        self._operations: list[Operation] = []
        self._beliefs: dict[tuple[str, str, int], Belief] = {}
        self._resolved: dict[str, None] = {}

    # ---- requests and responses

    def on_request(self, client: str, node: str, command: Command) -> int:
        """Record a request. Return the number under which to record its response, or -1 if it is not tracked."""
        if isinstance(command, ResolveRecord):
            self._resolved[f"record/{command.key}"] = None
        if type(command) not in _ACTIONS:
            return -1
        action, what = _ACTIONS[type(command)]
        about: Any = command
        name = about.key if what == "record" else about.name
        now_us = self._world.now_us
        operation = Operation(
            client=client, number=len(self._operations), action=action, subject=f"{what}/{name}", node=node,
            intended_us=now_us, start_us=now_us, session=about.session, token=getattr(about, "token", 0),
            attempt=getattr(about, "attempt", 0), value=getattr(about, "result", b"").decode(),
            state="retryable" if isinstance(command, FailRecord) else "",
        )  # fmt: skip
        self._operations.append(operation)
        if isinstance(command, TransferLease):
            to = replace(operation, number=len(self._operations), action="acquire", session=command.to_session, token=0)
            self._operations.append(to)
        return operation.number

    def on_response(self, number: int, result: object, *, first_try: bool) -> None:
        """Record a response.

        A rejection is normally recorded only if ``first_try`` is true. For a retry, an earlier try may have succeeded.
        """
        if number < 0:
            return
        fields: dict[str, Any] | None = None
        if isinstance(result, LeaseGranted):
            fields = {"token": result.token}
        elif isinstance(result, LeaseTransferred):
            self._answer(number + 1, "done", {"token": result.token})
            fields = {}
        elif isinstance(result, Done | RecordCompleted):
            fields = {}
        elif isinstance(result, RecordBegun):
            value = result.error if result.outcome is BeginOutcome.FAILED else result.result.decode()
            fields = {"state": result.outcome.name.lower(), "attempt": result.attempt, "value": value}
        if fields is not None:
            self._answer(number, "done", fields)
        elif isinstance(result, Rejected) and (first_try or result.reason is Reason.LEASE_HELD):
            held = result.reason is Reason.LEASE_HELD
            token = int(dict(result.facts).get("token", "0")) if held else 0
            self._answer(number, "refused", {"state": "held" if token else result.reason.name.lower(), "token": token})

    def _answer(self, number: int, outcome: str, fields: dict[str, Any]) -> None:
        self._operations[number] = replace(
            self._operations[number], end_us=self._world.now_us, outcome=outcome, **fields
        )

    # ---- agent beliefs

    def believe(self, client: str, lease: str, token: int, until_us: int) -> None:
        key = (client, lease, token)
        known = self._beliefs.get(key)
        from_us = self._world.now_us if known is None else known.from_us
        self._beliefs[key] = Belief(
            client=client, subject=f"lease/{lease}", token=token, from_us=from_us, until_us=until_us
        )

    def disbelieve(self, client: str, lease: str) -> None:
        now_us = self._world.now_us
        for key, belief in self._beliefs.items():
            if key[:2] == (client, lease) and belief.until_us > now_us:
                self._beliefs[key] = replace(belief, until_us=now_us)

    # ---- final check

    def check(self) -> None:
        operations = [each for each in self._operations if each.subject not in self._resolved]
        orders = linearizability(operations, self._beliefs.values())
        for finding in orders.findings:
            self._world.checkers.violation("no-order", finding.subject, f"{finding.kind}: {finding.text}")
        self._world.reach("answers put into one order")
