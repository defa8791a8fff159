"""The kinds of notification, and the row that the outbox (webhooks.py) stores for each."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec

from sidecar.core.kernel.levels import Feature, Since

FAILED = "failed"
MISSED = "missed"
LATE = "late"
RECOVERED = "recovered"
NEEDS_APPROVAL = "needs_approval"
NEEDS_REVIEW = "needs_review"
HELD = "held"
BUDGET_WARNING = "budget_warning"
BUDGET_EXHAUSTED = "budget_exhausted"
BUDGET_RECOVERED = "budget_recovered"
NO_LEADER = "no_leader"
STALLED = "stalled"
FAILING = "failing"
EXPIRING = "expiring"
EXPIRED = "expired"
UNAVAILABLE = "unavailable"
IN_DOUBT = "in_doubt"


class Subject(NamedTuple):
    """The job, cap of a budget, election, voter or approval request that a notification is about, within its tenant."""

    job: str
    budget: str
    unit: str
    window: str
    occurrence: str  # only for an approval request
    election: str
    node: str


# The identity of an alert. A budget's warning and its exhaustion are two alerts, and so are a job's holds and all
# its other problems.
Alert = tuple[Subject, str]


class Notification(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A notification for one target. ``created_ms`` and ``next_ms`` are cluster times, the others are wall times.

    HELD means that Tenure keeps the job from running. ``reason`` has the cause, and RECOVERED ends it.

    The BUDGET kinds are about one cap, which ``tenant``, ``budget``, ``unit`` and ``window`` identify. ``tenant`` is
    empty for a fleet budget, and ``job`` is always empty. The window lasts from ``since_ms`` to ``due_ms``, and
    ``reason`` states the amounts. BUDGET_RECOVERED ends a warning or an exhaustion, and goes to the same target.
    """

    number: int
    target: str
    what: str
    tenant: str
    job: str
    owner: str
    runbook_url: str
    wall_ms: int
    since_ms: int
    due_ms: int  # for "late", the time by which the job should have succeeded
    sequence: int = 0
    count: int = 1
    attempt: int = 0
    reason: str = ""
    error: str = ""
    created_ms: int = 0
    next_ms: int = 0  # the time of the next delivery attempt; -1 once delivery is abandoned
    tries: int = 0
    trouble: str = ""  # the error of the last delivery attempt
    approval: str = ""
    link: str = ""  # always empty in the state; the leader fills in the approval link when it sends the notification
    # Like ``link``, this is filled in only for sending: a JSON object with the facts for the approver.
    facts: Annotated[bytes, Since(Feature.ALERTS)] = b""
    budget: Annotated[str, Since(Feature.ALERTS)] = ""
    unit: Annotated[str, Since(Feature.ALERTS)] = ""  # "usd_micros" or "tokens"
    window: Annotated[str, Since(Feature.ALERTS)] = ""  # "hour", "day" or "month"
    spent: Annotated[int, Since(Feature.ALERTS)] = 0
    cap: Annotated[int, Since(Feature.ALERTS)] = 0  # includes a temporary raise
    # The number of events that the notification stands for, and how many of them have been delivered.
    times: Annotated[int, Since(Feature.ALERTS)] = 1
    times_sent: Annotated[int, Since(Feature.ALERTS)] = 0
    takes_repeats: Annotated[bool, Since(Feature.ALERTS)] = False
    # The receiver has asked for no message before this cluster time.
    quiet_ms: Annotated[int, Since(Feature.ALERTS)] = 0
    # Identifies an alert that several jobs share, by when it was opened.
    shared_ms: Annotated[int, Since(Feature.ALERTS)] = 0
    ends: Annotated[str, Since(Feature.ALERTS)] = ""  # for the end of an alert, the ``what`` that opened it
    election: Annotated[str, Since(Feature.ELECTIONS)] = ""  # if it is set, ``job`` is empty
    node: Annotated[str, Since(Feature.VOTER_ALERTS)] = ""  # a voter; if it is set, ``tenant`` and ``job`` are empty
    # True if it was abandoned, and its target has accepted another notification since.
    target_recovered: Annotated[bool, Since(Feature.RECOVERED_TARGETS)] = False

    @property
    def is_ending(self) -> bool:
        return self.what in (RECOVERED, BUDGET_RECOVERED)

    @property
    def subject(self) -> Subject:
        occurrence = f"{self.due_ms}-{self.sequence}" if self.approval else ""
        return Subject(self.job, self.budget, self.unit, self.window, occurrence, self.election, self.node)

    @property
    def source(self) -> tuple[str, ...]:
        """The tenant, and the job, budget, election or voter that the notification is about."""
        return self.tenant, self.job, self.budget, self.election, self.node

    @property
    def alert(self) -> Alert:
        """The identity of the alert that this notification opens, repeats or ends. See ``Alert``."""
        if self.budget or self.is_review:
            opened_by = self.ends or self.what
            return self.subject, opened_by
        return self.subject, ""

    @property
    def is_review(self) -> bool:
        """True if the notification opens or ends the alert about a job's held occurrences."""
        return NEEDS_REVIEW in (self.what, self.ends)

    @property
    def is_certificate(self) -> bool:
        """True if the notification opens or ends the alert about the cluster's certificates. Its subject is empty."""
        return (self.ends or self.what) in (EXPIRING, EXPIRED)

    @property
    def is_about_keys(self) -> bool:
        """True if the notification opens or ends the alert about a tenant's keys in doubt. Its subject is empty."""
        return IN_DOUBT in (self.what, self.ends)

    @property
    def is_about_family(self) -> bool:
        return self.election.endswith(":*")

    @property
    def is_about_cluster(self) -> bool:
        return self.is_certificate or bool(self.node)

    @property
    def event(self) -> str:
        """The event type that receivers route on. A held occurrence is reported to them as a failure."""
        return FAILED if self.what == NEEDS_REVIEW else self.what
