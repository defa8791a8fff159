"""A machine with the election "x", for the tests of elections, transfers and stalls. Twins follow every command."""

from __future__ import annotations

from typing import Any

from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.coordination.elections import Election
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.core.machine import Machine

SPEC = c.ElectionSpec("team", "https://example.org/runbook")
BY: dict[str, Any] = {"actor": "ann", "reason": "test"}
X: dict[str, Any] = {"tenant": "t", "name": "x"}
WALL_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


class Campaign:
    def __init__(self, level: int = 6, *, twins: bool = True) -> None:
        self.machine = Machine()
        self.now_ms = 0
        self.twins = Twins(self.machine) if twins else None
        self.do(c.SetLevel(level=level, release="0", actor="ann"))
        self.a, self.b = self.open("a"), self.open("b")

    def do(self, command: c.Command, rejected: Reason | None = None, key: c.RequestKey | None = None) -> Any:
        stamp, request = c.Stamp(self.now_ms, WALL_MS + self.now_ms), c.Request(command=command, key=key)
        result, events = self.machine.apply(stamp, request)
        if self.twins is not None:
            self.twins.follow(stamp, request, result, events)
            self.twins.restart()
        assert (result.reason if isinstance(result, Rejected) else None) is rejected, result
        return result

    def wait(self, duration_ms: int) -> None:
        """Let time pass, with only the ticks that the machine asks for."""
        until_ms = self.now_ms + duration_ms
        while (next_ms := self.machine.next_deadline_ms()) is not None and next_ms <= until_ms:
            self.now_ms = next_ms
            self.do(c.Tick())
        self.now_ms = until_ms

    def open(self, host: str, ttl_ms: int = HOUR_MS, tenant: str = "t") -> str:
        return str(self.do(c.OpenSession(tenant=tenant, suffix=host, agent="app", host=host, ttl_ms=ttl_ms)).session)

    def close(self, session: str) -> None:
        self.do(c.CloseSession(tenant="t", session=session))

    def acquire(self, session: str, rejected: Reason | None = None, **fields: Any) -> Any:
        usual = X | {"election": SPEC, "steps_down": True, "wait_ms": HOUR_MS, "waiter": "w"}
        return self.do(c.AcquireLease(session=session, **usual | fields), rejected)

    def release(self, end: c.TermEnd = c.TermEnd.NONE, error: str = "") -> None:
        self.do(c.ReleaseLease(**X, token=self.machine.last_token, session=self.leader, end=end, error=error))

    def lead(self, end: c.TermEnd, times: int = 1, duration_ms: int = 0) -> None:
        for _ in range(times):
            self.acquire(self.a)
            self.wait(duration_ms)
            self.release(end, "KeyError" if end is c.TermEnd.FAILED else "")

    def transfer(self, target: str, rejected: Reason | None = None, stop_timeout_ms: int = 5_000) -> Any:
        fields = X | BY | {"to_session": target, "stop_timeout_ms": stop_timeout_ms}
        return self.do(c.TransferLease(token=self.machine.last_token, **fields), rejected)

    def report(self, session: str, *leases: str, rejected: Reason | None = None) -> None:
        stalls = tuple(c.ReportedStall(c.StallCause.BLOCKED_LOOP, name, "", "app.py:7", 100) for name in leases)
        self.do(c.ReportStalls(tenant="t", session=session, stalls=stalls), rejected)

    def switch(self, mode: c.SwitchMode = c.SwitchMode.PAUSE, tenant: str = "t", job: str = "x") -> None:
        """Set a switch for ten minutes."""
        self.do(c.SetSwitch(mode=mode, tenant=tenant, job=job, expires_after_ms=600_000, **BY))

    @property
    def leader(self) -> str:
        lease = self.machine.lease("t", "x")
        return lease.holders[0].session if lease and lease.holders else ""

    @property
    def row(self) -> Election:
        row = self.machine.election("t", "x")
        assert row is not None
        return row

    @property
    def state(self) -> str:
        return self.row.problem.name.lower() + (", alerting" if self.row.alerting else "")
