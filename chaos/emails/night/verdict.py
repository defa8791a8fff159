"""Compares the tickets and the budget with the logs of the mail server and the provider."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from chaos.emails.night.plan import ROUTINE, Incident, recipients, ticket_of
from chaos.emails.servers import Entry

BILL_TOLERANCE = 0.01


@dataclass
class Outcome:
    """The tickets of one incident."""

    states: dict[str, str] = field(default_factory=dict)  # the latest state of each ticket
    seen_held: set[str] = field(default_factory=set)
    needed_person: set[str] = field(default_factory=set)  # the tickets that did not succeed unaided
    cut_off: set[str] = field(default_factory=set)  # the recipients of the emails whose sender the scenario killed
    calls_hit: int = 0  # the emails in flight at each fault, or the requests that got a 500
    # Both amounts are totals since the start of the night.
    spent_micros: int = 0
    bill_micros: int = 0


@dataclass
class Night:
    outcomes: dict[Incident, Outcome] = field(default_factory=dict)
    emails: list[Entry] = field(default_factory=list)
    charges: list[Entry] = field(default_factory=list)
    abandoned: list[Entry] = field(default_factory=list)  # the emails whose sender hung up
    stopped_at: dict[str, int] = field(default_factory=dict)  # the length of `emails` when each replica must hand over
    problems: list[str] = field(default_factory=list)

    @property
    def received(self) -> dict[str, int]:
        """The number of emails for each recipient who should get one."""
        counts = Counter(email.customer for email in self.emails)
        tickets = [ticket for outcome in self.outcomes.values() for ticket in outcome.states]
        return {each: counts[each] for ticket in tickets for each in recipients(ticket)}

    @property
    def handed_over(self) -> int:
        """The number of tickets whose emails came from several replicas during the deploys."""
        tickets = self.outcomes.get(Incident.DEPLOYS, Outcome()).states
        senders = {(ticket_of(email.customer), email.agent) for email in self.emails}
        counts = Counter(ticket for ticket, _ in senders)
        return sum(counts[ticket] > 1 for ticket in tickets)


def find_violations(night: Night) -> list[str]:
    found = list(night.problems)
    for incident, outcome in night.outcomes.items():
        found += [f"{incident}: {each}" for each in _check_incident(incident, outcome)]
    found += [f"{each} received {count} emails" for each, count in night.received.items() if count != 1]
    cut_off = {each for outcome in night.outcomes.values() for each in outcome.cut_off}
    found += [f"{x.agent} abandoned the email to {x.customer}" for x in night.abandoned if x.customer not in cut_off]
    for replica, position in night.stopped_at.items():
        # One email of a ticket may already have been on its way at that moment.
        late = Counter(ticket_of(email.customer) for email in night.emails[position:] if email.agent == replica)
        found += [f"{replica} continued {ticket} past its wait" for ticket, count in late.items() if count > 1]
    routine = {ticket for incident in ROUTINE for ticket in night.outcomes.get(incident, Outcome()).states}
    paid = Counter(f"{charge.text} of {charge.customer}" for charge in night.charges if charge.customer in routine)
    return found + [f"{turn} was paid for {count} times" for turn, count in paid.items() if count > 1]


def _check_incident(incident: Incident, outcome: Outcome) -> list[str]:
    cut_off = set(map(ticket_of, outcome.cut_off))
    found = [f"{each} needed a person" for each in sorted(outcome.needed_person - cut_off)]
    found += [f"{each} was cut off, but not held" for each in sorted(cut_off - outcome.needed_person)]
    found += [f"{each} ended as {state}" for each, state in outcome.states.items() if state != "succeeded"]
    if incident in ROUTINE:
        found += [f"{each} was held briefly" for each in sorted(outcome.seen_held - outcome.needed_person)]
        if abs(outcome.spent_micros - outcome.bill_micros) > BILL_TOLERANCE * outcome.bill_micros:
            found.append(f"the budget shows {_usd(outcome.spent_micros)} for a bill of {_usd(outcome.bill_micros)}")
    return found


def find_gaps(night: Night) -> list[str]:
    gaps = [f"{each}: no call was hit" for each in Incident if not night.outcomes.get(each, Outcome()).calls_hit]
    if not night.stopped_at:
        gaps.append("no busy replica was seen to stop")
    return gaps if night.handed_over else [*gaps, "no ticket was handed over"]


def summarize(night: Night) -> list[str]:
    row = "{:33}{:>8}{:>11}{:>9}{:>14}{:>17}{:>10}{:>10}".format
    lines = [row("", "tickets", "calls hit", "cut off", "held briefly", "needed a person", "budget", "bill")]
    for incident, each in night.outcomes.items():
        affected = map(len, (each.cut_off, each.seen_held - each.needed_person, each.needed_person))
        amounts = map(_usd, (each.spent_micros, each.bill_micros))
        lines.append(row(incident, len(each.states), each.calls_hit, *affected, *amounts))
    counts = Counter(min(count, 2) for count in night.received.values())
    return [
        *lines,
        f"deploys      {len(night.stopped_at)} busy replicas replaced, {night.handed_over} tickets handed over",
        f"recipients   {counts.total()}: {counts[1]} got one email, {counts[2]} more than one, {counts[0]} none",
    ]


def _usd(micros: int) -> str:
    return f"${micros / 1e6:.4f}"
