"""A customer's replicas on one node, in virtual time, and a ledger of what they have done.

The API's handlers fill in all defaults, and the real scheduler creates the occurrences. Keys and placements have the
sizes that the Python client gives them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from functools import partial
from typing import Any, ClassVar, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace
from tenure.v1 import job_pb2

from bench.cost.node import TENANTS, Node
from sidecar.core import commands as c
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.field_bounds import TTL_MAX_MS

TENANT = TENANTS[0]
DAY_MS = 86_400_000
MONTH_MS = 30 * DAY_MS
ROUNDS_PER_DAY = 48
ROUND_MS = DAY_MS // ROUNDS_PER_DAY
REPLICAS = 3
OWNER: dict[str, Any] = {"owner": "team", "runbook_url": "https://runbooks.example/job"}
DECORATED = {"decorated": True, "key_definition": "d" * 16, "arguments": "a" * 38}


class Key(NamedTuple):
    """A record that the customer expects to last a month."""

    written_ms: int
    record: str
    ticket: str = ""  # the trigger's own key


class Result(NamedTuple):
    """A result that the customer can read until a full store evicts it."""

    ended_ms: int
    occurrence: tuple[str, str, int, int]


class Customer(ABC):
    DAYS: int
    SERVES: tuple[str, ...]
    SETTINGS: ClassVar[dict[str, int]] = {}  # the limits that differ from their defaults

    def __init__(self, node: Node, scale: int) -> None:
        """Create a customer whose load is divided by ``scale``."""
        self.node = node
        self.scale = scale
        self.call = partial(node.call, tenant=TENANT)
        self.sessions: list[str] = []
        self._templates: dict[str, c.Request[c.Command]] = {}
        # The ledger. Its times are those of the node's clock.
        self.runs = 0
        self.keys: deque[Key] = deque()
        self.ends: dict[str, tuple[int, int]] = {}  # each ticket's state and wall time
        self.held: set[tuple[str, str, int, int]] = set()
        self.last_failed_ms = -MONTH_MS
        self.results: deque[Result] = deque()  # oldest first

    @abstractmethod
    async def submit(self, number: int) -> None:
        """Create the work of a round. Round 0 also defines the jobs."""

    async def handle(self, run: Run) -> None:
        sent = await self.effect(run, "send", b"null")
        self.node.apply(c.CompleteRun(**holder_of(run), calls=(sent,)))

    async def live(self, number: int) -> None:
        """Live through one round. The first of each day starts with a deploy."""
        node = self.node
        assert node.clock.now_ms < (number + 1) * ROUND_MS, "the last round's work has taken too long"
        node.clock.now_ms = max(node.clock.now_ms, number * ROUND_MS)
        if number % ROUNDS_PER_DAY == 0:
            self._deploy(number // ROUNDS_PER_DAY)
        node.apply(c.RenewSessions(sessions=tuple(self.sessions)))
        await self.submit(number)
        while node.machine.jobs_to_settle(node.clock.wall_ms(), 1):
            await node.poll("scheduler", node.scheduler.poll)
        await self.work()

    async def work(self) -> None:
        while runs := [run for session in self.sessions for run in self.node.machine.session_runs(session)]:
            for run in runs:
                self.runs += 1
                await self.handle(run)

    def _deploy(self, day: int) -> None:
        stopping = self.sessions
        self.sessions = [self.start_replica(day, f"pod-{day:04}-{number}") for number in range(REPLICAS)]
        for session in stopping:
            self.node.apply(c.CloseSession(tenant=TENANT, session=session))

    def start_replica(self, day: int, host: str) -> str:
        about: dict[str, Any] = {"agent": "agent", "version": f"{day:04}", "host": host, "node": "n1"}
        opened = c.OpenSession(tenant=TENANT, suffix="s" * 16, ttl_ms=TTL_MAX_MS, connection=host, **about)
        session: str = self.node.apply(opened).session
        self.node.apply(
            c.ServeJobs(tenant=TENANT, session=session, jobs=self.SERVES, slots=1, plain_keys=True, follows_paths=True)
        )
        return session

    def arrivals(self, per_day: int, number: int) -> range:
        """Return the numbers of the items that arrive in a round."""
        rounds = ROUNDS_PER_DAY * self.scale
        return range(number * per_day // rounds, (number + 1) * per_day // rounds)

    async def define(self, name: str, **spec: Any) -> None:
        await self.node.call("ApplyJobs", jobs=[{"tenant": TENANT, "name": name, "spec": OWNER | spec}], actor="bench")

    async def repeat(self, kind: str, changes: dict[str, Any], method: str, /, **fields: Any) -> None:
        """Make the first call of a kind through the API. For speed, later ones apply its command with changes."""
        if template := self._templates.get(kind):
            self.node.apply(replace(template.command, **changes), template.by)
            return
        with patch.object(self.node.machine, "apply", wraps=self.node.machine.apply) as apply:
            await self.call(method, **fields)
        (template,) = (each.args[1] for each in apply.call_args_list if not isinstance(each.args[1].command, c.Tick))
        assert replace(template.command, **changes) == template.command, f"the API builds another {kind}"
        self._templates[kind] = template

    async def write(self, kind: str, session: str, key: str, result: bytes | None, **request: Any) -> None:
        """Begin and complete a record. Without a result, leave it in doubt."""
        changes = {"session": session, "key": key, "detail": request.get("detail", "")}
        request["owner_loss"] = "OWNER_LOSS_POLICY_UNKNOWN"
        await self.repeat(kind, changes, "BeginRecord", session_id=session, key=key, **request)
        attempt: dict[str, Any] = {"tenant": TENANT, "session": session, "key": key, "attempt": 1}
        if result is None:
            self.node.apply(c.FailRecord(**attempt, retryable=False, in_doubt=True, error="timed out"))
        else:
            self.node.apply(c.CompleteRecord(**attempt, result=result))

    async def effect(
        self, run: Run, name: str, result: bytes | None, item: str = "1", number: int = 1, **placement: bool
    ) -> c.Call:
        """Make a decorated effect whose key is ``item``, and return its report."""
        key = f"{self.node.machine.idempotency_key(run)}-{name}-{item}-{'h' * 16}"
        await self.write(name, run.session, key, result, name=name, detail=item, placement=DECORATED | placement)
        state = c.CallState.FAILED if result is None else c.CallState.DONE
        return c.Call(number=number, kind=job_pb2.CALL_KIND_EFFECT, state=state, key=key, name=name, detail=item)

    def rely_on(self, record: str, ticket: str = "") -> None:
        """Note a record that has just been written."""
        self.keys.append(Key(self.node.clock.now_ms, record, ticket))

    def lasts_month(self, key: str) -> bool:
        record = self.node.look_up(TENANT, key)
        return record is not None and record.expires_ms - record.ended_ms >= MONTH_MS


def holder_of(run: Run) -> dict[str, Any]:
    return {"tenant": run.tenant, "session": run.session, "run": run.run, "token": run.token}
