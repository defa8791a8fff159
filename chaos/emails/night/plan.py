"""The incidents of a night, their sizes, and the emails that each ticket needs."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class Incident(StrEnum):
    DEPLOYS = "rolling deploys"
    RESTART = "rolling restart of the sidecars"
    PROVIDER = "500s from the provider"
    SIDECAR_DOWN = "one sidecar down beyond the TTL"
    CLUSTER_DOWN = "all sidecars down beyond the TTL"
    KILL = "SIGKILL of a replica"


# These incidents end no session, so they allow neither a brief hold nor an unconfirmed cost.
ROUTINE = (Incident.DEPLOYS, Incident.RESTART, Incident.PROVIDER)


class Size(NamedTuple):
    deploys: int
    replica_interval_s: float  # the shortest time between the replacements of two replicas
    effects_s: tuple[float, ...]  # each email takes one of these times
    outage_s: float
    finish_timeout: str = ""  # empty for the default
    finishing_s: float = 15  # the time from SIGTERM to the hand-overs, which follows from it


SIZES = {
    "full": Size(deploys=20, replica_interval_s=4, effects_s=(1, 2, 4, 6, 12, 25), outage_s=120),
    "short": Size(deploys=2, replica_interval_s=0, effects_s=(1, 2), outage_s=5, finish_timeout="16s", finishing_s=1),
}


def recipients(ticket: str) -> list[str]:
    """Return the addresses to which the model writes for a ticket, one in each turn."""
    return [f"{ticket}-{role}@example.net" for role in ("depot", "courier", "customer")]


def ticket_of(recipient: str) -> str:
    return recipient.rpartition("-")[0]
