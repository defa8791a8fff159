"""Compares the accepted triggers with the mail server's log and with the output of ``tenure job held``."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum


class Period(StrEnum):
    """The phase of the scenario in which Tenure accepted a trigger."""

    BEFORE_BACKUP = "before the backup"
    BEFORE_RESTORE = "between backup and restore"
    AFTER_RESTORE = "after the restore"


class Case(StrEnum):
    """A situation that the scenario must produce. The run is inconclusive if no receipt was ever in it."""

    BUDGET = "queued while the budget was exhausted"
    PAUSE = "queued during a pause"
    DRAIN = "queued during a drain"
    FAILED = "failed in a mail outage"
    SENT_AFTER_BACKUP = "unfinished in the backup, and sent before the restore"
    HELD = "held by the restore"
    SETTLED_COMPLETED = "in doubt, and resolved as completed"
    SETTLED_RETRY = "in doubt, and resolved as retry"


@dataclass
class Receipts:
    """The evidence about the receipts. Each receipt is identified by its customer."""

    accepted: dict[str, Period] = field(default_factory=dict)
    sent: Counter[str] = field(default_factory=Counter)
    held: set[str] = field(default_factory=set)
    cases: Counter[Case] = field(default_factory=Counter)
    # The steps that failed or stalled, and the limits that Tenure did not enforce.
    problems: list[str] = field(default_factory=list)

    def accepted_in(self, *periods: Period) -> list[str]:
        return [customer for customer, period in self.accepted.items() if period in periods]

    @property
    def guaranteed(self) -> list[str]:
        """The receipts that must not be lost: those accepted before the backup or after the restore."""
        return self.accepted_in(Period.BEFORE_BACKUP, Period.AFTER_RESTORE)

    @property
    def dropped(self) -> list[str]:
        return [customer for customer in self.guaranteed if not self.sent[customer] and customer not in self.held]

    @property
    def repeated(self) -> list[str]:
        return [customer for customer, count in self.sent.items() if count > 1]


def find_violations(receipts: Receipts) -> list[str]:
    return [
        *receipts.problems,
        *(f"the receipt for {each} was sent {receipts.sent[each]} times" for each in receipts.repeated),
        *(
            f"the receipt for {each} was accepted {receipts.accepted[each]}, but neither sent nor listed for review"
            for each in receipts.dropped
        ),
    ]


def find_gaps(receipts: Receipts) -> list[str]:
    return [f"no receipt was {case}" for case in Case if not receipts.cases[case]]


def summarize(receipts: Receipts) -> list[str]:
    guaranteed = receipts.guaranteed
    late = receipts.accepted_in(Period.BEFORE_RESTORE)
    held = sum(customer in receipts.held for customer in guaranteed)
    done = sum(receipts.sent[customer] == 1 and customer not in receipts.held for customer in guaranteed)
    lost = sum(not receipts.sent[customer] for customer in late)
    return [
        f"receipts     {len(guaranteed)} in the backup or accepted after the restore: {done} sent once, "
        f"{held} listed for review, {len(receipts.dropped)} dropped",
        f"             {len(late)} accepted {Period.BEFORE_RESTORE}: {len(late) - lost} sent, {lost} lost",
        f"             {len(receipts.repeated)} sent more than once",
        *(f"  {receipts.cases[case]:3} x {case}" for case in Case),
    ]
