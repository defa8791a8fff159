"""The client requirements in docs/reference/protocol.md, and a checker that tracks whether a client meets them.

All times are seconds on one monotonic clock.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message
from tenure.v1 import session_pb2

REQUIREMENTS = {
    1: "stop when the ttl has passed since you sent the last confirmed renewal",
    2: "renew every third of the ttl",
    3: "stop the work that a renewal's response lists",
    4: "retry a call whose outcome is unknown with the same request_id",
    5: "use a new request_id for each new request",
    7: "give each unary call a deadline",
    9: "release a lease that was transferred to you, if you do not want it",
    10: "send nothing else on a stream until its attach is answered",
    11: "send a keepalive every third of the ttl, and abandon a silent stream",
    12: "attach again with the same session_id and the next generation",
    13: "use increasing operation ids, and resend unanswered operations",
    15: "send acknowledged_id",
    19: "set plain_keys in ServeJobs",
}
UNARY_REQUIREMENTS = {1, 2, 3, 4, 5, 7, 9}
STREAM_REQUIREMENTS = {1, 3, 9, 11, 12, 13, 15}
# A client that makes one of these calls believes that its session is alive. Other calls may concern earlier work.
LIVE_SESSION_CALLS = {"AcquireLease", "BeginRecord", "ClaimRun", "ServeJobs"}
RUN_END_CALLS = {"CompleteRun", "FailRun", "AcknowledgeInterrupt"}
IN_FLIGHT_S = 0.25
GAPS_MIN = 5  # check the average of this many renewals, because a busy machine may delay one


@dataclass
class SessionTiming:
    """The timing of one session. The client must stop acting by ``until_s``."""

    ttl_s: float
    since_s: float
    until_s: float
    renewals: int = 0


class Checker:
    """Counts how often the client met each requirement, and records the first violation of each."""

    def __init__(self) -> None:
        self.kept: Counter[int] = Counter()
        self.missed: dict[int, str] = {}
        self.sessions: dict[str, SessionTiming] = {}
        self._bodies: dict[str, tuple[str, bytes]] = {}  # the method and content of each request, by request id
        self._lost: dict[tuple[str, bytes], str] = {}  # the request id of each call whose response was dropped
        self._methods_lost: set[str] = set()
        self._to_stop: set[str] = set()
        self._transferred: dict[int, float] = {}  # when the client learned of each transferred lease, by token

    def record(self, requirement: int, *, kept: bool, how: str) -> None:
        if kept:
            self.kept[requirement] += 1
        else:
            self.missed.setdefault(requirement, how)

    def has_observed(self, requirement: int) -> bool:
        """Return whether the client has met or violated this requirement at least once."""
        return self.kept[requirement] > 0 or requirement in self.missed

    def has_observed_all(self) -> bool:
        """Return whether all requirements have been observed, either for unary clients or for streaming clients."""
        return any(
            all(map(self.has_observed, requirements)) for requirements in (UNARY_REQUIREMENTS, STREAM_REQUIREMENTS)
        )

    # ---- requests from the client ------------------------------------------------------------------------------------

    def check_call(self, method: str, request: Any, now_s: float, *, deadline: bool) -> None:
        """Check the deadline and request id of a unary call."""
        self.record(7, kept=deadline, how=f"{method} came without a deadline")
        if "request_id" not in request.DESCRIPTOR.fields_by_name:
            return
        call = (method, _request_content(request))
        if request.request_id not in self._bodies:
            self.check_request(method, request, getattr(request, "session_id", ""), now_s)
        known = self._bodies.setdefault(request.request_id, call)
        self.record(
            5, kept=bool(request.request_id) and known == call, how=f"{method} has a missing or reused request_id"
        )
        lost = self._lost.pop(call, None)
        if lost is not None:
            how = f"the response to {method} was lost, and the retry had a different request_id"
            self.record(4, kept=request.request_id == lost, how=how)

    def check_request(self, method: str, request: Any, session: str, now_s: float) -> None:
        """Check a new request, whether unary or on a stream. Do not call this for retries."""
        if method in RUN_END_CALLS and request.run_id in self._to_stop:
            self._to_stop.discard(request.run_id)
            self.record(3, kept=True, how="")
        if method == "ReleaseLease" and self._transferred.pop(request.token, None) is not None:
            self.record(9, kept=True, how="")
        if method == "ServeJobs":
            self.record(19, kept=request.plain_keys, how="ServeJobs came without plain_keys")
        known = self.sessions.get(session)
        if method in LIVE_SESSION_CALLS and known is not None and known.until_s + IN_FLIGHT_S < now_s:
            how = f"{method} came {now_s - known.until_s:.1f} s after the ttl of the last confirmed renewal"
            self.record(1, kept=False, how=how)

    def should_drop_response(self, method: str, request: Any) -> bool:
        """Decide whether to drop the response. The first response of each method that changes state is dropped."""
        if method in self._methods_lost or not getattr(request, "request_id", ""):
            return False
        self._methods_lost.add(method)
        self._lost[(method, _request_content(request))] = request.request_id
        return True

    # ---- sessions ----------------------------------------------------------------------------------------------------

    def on_session_opened(self, session: str, ttl_ms: int, asked_s: float) -> None:
        """Record that a session was opened or reattached.

        A client that switches to a new session when the old one is about to expire meets requirement 1.
        """
        for other, known in self.sessions.items():
            if other != session and asked_s > known.until_s - known.ttl_s / 4:
                self.record(1, kept=True, how="")
        known = self.sessions.get(session) or SessionTiming(ttl_ms / 1000, asked_s, 0.0)
        known.until_s = asked_s + known.ttl_s
        self.sessions = {session: known}

    def on_renewal(self, session: str, now_s: float, requirement: int) -> None:
        """Record a renewal or keepalive, and check that they arrive often enough."""
        known = self.sessions.get(session)
        if known is not None:
            known.renewals += 1
            gap_s = (now_s - known.since_s) / known.renewals
            if known.renewals >= GAPS_MIN:
                how = f"renewals came every {gap_s:.1f} s, for a session with a ttl of {known.ttl_s:g} s"
                self.record(requirement, kept=gap_s < known.ttl_s / 2, how=how)

    def on_confirmation(self, session: str, ttl_ms: int, asked_s: float) -> None:
        """Extend the session, because the client received the confirmation of the renewal sent at ``asked_s``."""
        if session in self.sessions:
            self.sessions[session].until_s = asked_s + ttl_ms / 1000

    # ---- messages to the client --------------------------------------------------------------------------------------

    def on_renewal_response(self, response: session_pb2.RenewSessionResponse, now_s: float) -> None:
        self._to_stop |= {run.run_id for run in response.interrupted_runs}
        for run in response.lost_runs:
            self.on_run_lost(run.run_id)
        for lease in response.granted_leases:
            self.on_lease_transferred(lease.token, now_s)

    def on_push(self, push: session_pb2.Push, now_s: float) -> None:
        if push.HasField("run_interrupted"):
            self._to_stop.add(push.run_interrupted.run_id)
        elif push.HasField("run_lost"):
            self.on_run_lost(push.run_lost.run_id)
        elif push.HasField("granted"):
            self.on_lease_transferred(push.granted.token, now_s)

    def on_run_lost(self, run: str) -> None:
        if run in self._to_stop:
            self.record(3, kept=False, how=f"run {run} was interrupted, but the client did not report its end in time")

    def on_lease_transferred(self, token: int, now_s: float) -> None:
        self._transferred.setdefault(token, now_s)

    def format_report(self, now_s: float) -> str:
        """Return the report, with one line for each requirement."""
        ttl_s = max((known.ttl_s for known in self.sessions.values()), default=0.0)
        if any(notified_s + ttl_s < now_s for notified_s in self._transferred.values()):
            self.record(9, kept=False, how="the client did not release the transferred lease conformance/gift")
        lines = []
        for requirement, text in REQUIREMENTS.items():
            state = (
                "MISSED"
                if requirement in self.missed
                else f"kept {self.kept[requirement]}x"
                if self.kept[requirement]
                else "not seen"
            )
            lines.append(f"requirement {requirement:2}  {state:10}  {self.missed.get(requirement, text)}")
        return "\n".join(lines)


def _request_content(request: Message) -> bytes:
    """Return the content that identifies a request. This omits ``wait_ms``, which may be shorter in a retry."""
    copy: Any = type(request)()
    copy.CopyFrom(request)
    for name in {"request_id", "wait_ms"} & set(copy.DESCRIPTOR.fields_by_name):
        copy.ClearField(name)
    return bytes(copy.SerializeToString(deterministic=True))
