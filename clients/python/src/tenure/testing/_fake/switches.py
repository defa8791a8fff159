"""Switches in the fake sidecar."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tenure.testing._fake.checks import DAY_MS, check_range, check_reason, conflict, not_found, unsupported_error
from tenure.testing._fake.sessions import FakeSessions, Session
from tenure.v1 import cluster_pb2, session_pb2, switch_pb2

KILL = switch_pb2.SWITCH_MODE_KILL
PAUSE = switch_pb2.SWITCH_MODE_PAUSE
FEATURE_LEVEL = 11  # whose rules the doubles follow


class FakeSwitches(FakeSessions):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.switches = session_pb2.SwitchesChanged(feature_level=FEATURE_LEVEL)
        self._switch_count = 0

    def _fill_attached(self, session: Session, attached: session_pb2.Attached) -> None:
        attached.switches.CopyFrom(self.switches)

    async def _call_get_status(self, request: cluster_pb2.GetStatusRequest, context: Any) -> Any:
        level = cluster_pb2.FeatureLevel(level=self.switches.feature_level)
        return cluster_pb2.GetStatusResponse(ready=True, feature_level=level)

    def _active_switches(self) -> list[switch_pb2.Switch]:
        return list(self.switches.switches)

    def _strongest_switch(self, job: str = "") -> switch_pb2.Switch | None:
        """Return the strongest switch that applies to a job. Without a job, consider only tenant-wide switches."""
        applying = (each for each in self._active_switches() if each.job in ("", job))
        return max(applying, key=lambda each: each.mode, default=None)

    def _is_job(self, name: str) -> bool:
        """Return whether a switch's name means a job, and not a lease. `FakeJobs` overrides this."""
        return False

    def _find_kill(self, lease: str = "") -> switch_pb2.Switch | None:
        """Return a kill of the tenant or of a lease. The kill of a job does not cover a lease with its name."""
        for switch in self._active_switches():
            if switch.mode != KILL:
                continue
            covers_lease = switch.of_lease and switch.job == lease
            if not switch.job or covers_lease:
                return switch
        return None

    def _check_not_killed(self, lease: str = "") -> None:
        if (switch := self._find_kill(lease)) is not None:
            raise self._switched_off_error(switch)

    def _switched_off_error(self, switch: switch_pb2.Switch) -> Exception:
        mode = switch_pb2.SwitchMode.Name(switch.mode).removeprefix("SWITCH_MODE_")
        message = f"switch {switch.switch_id} ({mode.lower()}) was set by {switch.actor}: {switch.reason}"
        return conflict("SWITCHED_OFF", message, switch_id=switch.switch_id, mode=mode, actor=switch.actor)

    def _kill(self, job: str) -> None:
        """Stop the work that a kill switch applies to. An empty ``job`` means the tenant. Subclasses extend this."""

    def _replace_switches(self, active: list[switch_pb2.Switch]) -> None:
        self.switches = session_pb2.SwitchesChanged(switches=active, feature_level=FEATURE_LEVEL)
        self.push(session_pb2.Push(switches=self.switches))

    def _end_switch(self, switch_id: str) -> None:
        self._replace_switches([each for each in self._active_switches() if each.switch_id != switch_id])

    async def _call_set_switch(self, request: switch_pb2.SetSwitchRequest, context: Any) -> Any:
        check_reason(request)
        if request.HasField("expires_after_ms"):
            check_range(request.expires_after_ms, "expires_after_ms", 1_000, 31 * DAY_MS)
        if request.tenant and any(session.tenant != request.tenant for session in self.sessions.values()):
            raise unsupported_error("a switch for one of several tenants")
        # The new switch replaces one with the same scope, unless that is stronger.
        for other in self._active_switches():
            if (other.scope, other.job) == (request.scope, request.job):
                if other.mode > request.mode:
                    raise conflict("SWITCH_STRONGER", f"the stronger switch {other.switch_id} is active")
                self._end_switch(other.switch_id)
        given = {name: getattr(request, name) for name in ("scope", "tenant", "actor", "reason")}
        switch = self.switch(request.mode, request.job, remaining_ms=request.expires_after_ms, **given)
        if request.mode == KILL:
            self._kill(request.job)
        if request.expires_after_ms:
            self._schedule_after(request.expires_after_ms, lambda: self._end_switch(switch.switch_id))
        return switch_pb2.SetSwitchResponse(switch=switch)

    async def _call_clear_switch(self, request: switch_pb2.ClearSwitchRequest, context: Any) -> Any:
        check_reason(request)
        switch = next((each for each in self._active_switches() if each.switch_id == request.switch_id), None)
        if switch is None:
            raise not_found("SWITCH_NOT_FOUND", f"no switch {request.switch_id} is active")
        self._end_switch(switch.switch_id)
        switch.active = False
        switch.end_cause = "cleared"
        switch.end_actor = request.actor
        switch.end_reason = request.reason
        return switch_pb2.ClearSwitchResponse(switch=switch)

    def switch(self, mode: int = KILL, job: str = "", **fields: Any) -> switch_pb2.Switch:
        """Activate a switch for a job or the tenant, and notify clients. Unlike `kill`, this interrupts no runs."""
        self._switch_count += 1
        scope = switch_pb2.SWITCH_SCOPE_JOB if job else switch_pb2.SWITCH_SCOPE_TENANT
        values = {"scope": scope, "tenant": "default", "actor": "ops", "reason": "test", "mode": mode, **fields}
        switch = switch_pb2.Switch(switch_id=f"k{self._switch_count}", job=job, active=True, **values)
        switch.of_lease = bool(job) and not self._is_job(job)
        self._replace_switches([*self._active_switches(), switch])
        return switch

    def kill(self, job: str = "") -> None:
        """Set a kill switch for a job, or for the tenant."""
        self.switch(KILL, job)
        self._kill(job)

    def clear(self) -> None:
        """Clear all switches."""
        self._replace_switches([])
