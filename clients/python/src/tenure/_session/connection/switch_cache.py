"""The client's cached copy of the kill switches, and its freshness.

Rules:

* The sidecar pushes every change. A keepalive is acknowledged only after a commit, so the acknowledgement confirms that
  the cache was current when the keepalive was sent. The cache's age counts from that time, even if the session ends.
* If the cache is older than ``switch_staleness`` (5 s by default), the state is UNKNOWN.
* By default, guarded work stops when the state is UNKNOWN and the session may have expired. A cluster outage of a few
  seconds thus stops nothing, and the work still stops before another agent can take it over. If the user sets
  ``switch_staleness``, guarded work stops as soon as the state is UNKNOWN.
* With ``fail_open=True``, an UNKNOWN state never stops work, and a warning is logged each minute. The last known
  switches still apply, so a known kill continues to forbid the work.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from tenure._base import errors
from tenure._base.clock import Clock
from tenure._session.connection.session import Session
from tenure._session.switches import SwitchInfo, SwitchState, switch_info
from tenure.v1 import session_pb2

log = logging.getLogger("tenure")

WARN_EVERY = 60.0
# Long enough for a leader election, during which the cache cannot be refreshed for a second or two.
STALENESS_DEFAULT = 5.0

# This client treats a switch mode that it does not know as a kill, and a scope that it does not know as the widest.
_STATES = {"pause": SwitchState.PAUSED, "drain": SwitchState.DRAINING}
_STRENGTH = {"pause": 1, "drain": 2}
_KILL_STRENGTH = 3


def _strength(switch: SwitchInfo) -> int:
    return _STRENGTH.get(switch.mode, _KILL_STRENGTH)


class Switches:
    """The cached switches of one client. The module docstring lists the rules."""

    def __init__(self, staleness: float | None, fail_open: bool, clock: Clock) -> None:
        """Create an empty cache. ``staleness`` is the user's ``switch_staleness``, or None for the default."""
        self.staleness = STALENESS_DEFAULT if staleness is None else staleness
        self.fail_open = fail_open
        self._lasts_with_session = staleness is None
        self.on_change: Callable[[], None] = lambda: None
        self._clock = clock
        self._strongest: dict[str | None, SwitchInfo] = {}  # by job, and under None for the wider scopes
        # The session that delivered the cached switches. Its confirmed keepalives keep the cache fresh.
        self._session: Session | None = None
        self._warned_at = float("-inf")
        self.went_on_unknown = 0

    def update(self, session: Session, message: session_pb2.SwitchesChanged) -> None:
        """Replace the cached switches."""
        self._session = session
        strongest: dict[str | None, SwitchInfo] = {}
        for switch in map(switch_info, message.switches):
            job = switch.job if switch.scope == "job" else None
            strongest[job] = max(strongest.get(job, switch), switch, key=_strength)
        self._strongest = strongest
        self.on_change()

    def stale_at(self) -> float:
        """Return the time at which the cache becomes stale, or minus infinity if no switch state was received."""
        return float("-inf") if self._session is None else self._session.confirmed_at + self.staleness

    def _is_stale(self) -> bool:
        return self._clock() >= self.stale_at()

    def stops_at(self) -> float:
        """Return the time at which guarded work must stop unless the cache is refreshed."""
        if self._session is None or not self._lasts_with_session:
            return self.stale_at()
        # Unless the user has set ``switch_staleness``, work continues for as long as the session is certainly alive.
        return max(self.stale_at(), self._session.validity.safe_until)

    def stops(self) -> bool:
        """Return whether guarded work must stop because the cache is stale. With ``fail_open``, warn instead."""
        if not self._is_stale():
            return False
        now = self._clock()
        if not self.fail_open:
            return now >= self.stops_at()
        self._warn_of_failing_open(now)
        return False

    def _warn_of_failing_open(self, now: float) -> None:
        if now - self._warned_at >= WARN_EVERY:
            self._warned_at = now
            self.went_on_unknown += 1
            log.warning("the state of the kill switches is not known; work continues (fail_open)")

    def strongest(self, job: str | None) -> SwitchInfo | None:
        """Return the strongest switch that applies to ``job``, or to the whole tenant if ``job`` is None."""
        return max(filter(None, map(self._strongest.get, (None, job))), key=_strength, default=None)

    def state(self, job: str | None) -> SwitchState:
        if self._is_stale():
            return SwitchState.UNKNOWN
        switch = self.strongest(job)
        return SwitchState.ACTIVE if switch is None else _STATES.get(switch.mode, SwitchState.KILLED)

    def none_in_force(self, now: float) -> bool:
        """Return whether the cache is fresh and empty. This is a fast path for the usual case."""
        return not self._strongest and now < self.stale_at()

    def forbids_starting(self, job: str | None) -> errors.TenureError | None:
        return self._build_error(job, self.strongest(job))

    def forbids_continuing(self, job: str | None) -> errors.TenureError | None:
        switch = self.strongest(job)
        if switch is not None and switch.mode in _STATES:
            switch = None  # A pause or a drain lets running work finish.
        return self._build_error(job, switch)

    def _build_error(self, job: str | None, switch: SwitchInfo | None) -> errors.TenureError | None:
        """Return the error that forbids work, for an unknown switch state or for ``switch``. None allows the work."""
        what = f"job {job}" if job else "this tenant"
        if self.stops():
            # The cache became stale after ``staleness``. By default, work has continued for some time beyond that.
            continued_s = max(self.stops_at() - self.stale_at(), 0)
            unknown_s = self.staleness + continued_s
            message = f"the switch state of {what} has been unknown for {round(unknown_s, 1):g} s"
            return errors.SwitchStateUnknown(message, reason="SWITCH_STATE_UNKNOWN")
        if switch is None:
            return None
        facts = {"switch_id": switch.switch_id, "mode": switch.mode, "actor": switch.actor, "reason": switch.reason}
        message = f"{what} is switched off ({switch.mode}) by {switch.actor}: {switch.reason}"
        return errors.SwitchedOff(message, reason="SWITCHED_OFF", facts=facts)
