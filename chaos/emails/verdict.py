"""Checks the logs of the servers and agents.

For the newsletter (the first part of the scenario), the check takes nothing from Tenure but the final
state of the occurrence.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from chaos.emails.agent import GREETING, SIGNATURE
from chaos.emails.plan import EDITOR, Fault, Plan
from chaos.emails.receipts import verdict as receipts
from chaos.emails.receipts.verdict import Receipts
from chaos.emails.servers import Entry

PASSED = 0
VIOLATED = 1
INCONCLUSIVE = 3


@dataclass(frozen=True)
class Evidence:
    plan: Plan
    emails: list[Entry]
    announcements: int | None  # how many emails the editor received; None if the agents send it none
    charges: list[Entry]
    returned_drafts: set[str]
    injected: list[Fault]
    settled: Counter[str]  # number of the operator's successful commands, keyed by their --as value
    changed_paths: set[str]  # the recipients of the emails that Tenure held as changed
    restarts: int  # how often the operator resumed an occurrence that had lost too many agents
    state: str
    crashes: list[str]
    receipts: Receipts | None  # None if the run skipped its second part


def find_repeated_charges(evidence: Evidence) -> list[Entry]:
    """Return the charges for model calls that requested a draft that the handler had already received.

    If the first call for a customer never returned, the handler may call again. That second charge is not returned.
    """
    finished: set[str] = set()
    repeated = []
    for charge in evidence.charges:
        if charge.customer in finished:
            repeated.append(charge)
        if charge.text in evidence.returned_drafts:
            finished.add(charge.customer)
    return repeated


def count_wordings(evidence: Evidence) -> tuple[int, int]:
    """Return how many newsletters had the wording of the first release, and how many that of the second."""
    second = sum(email.text.startswith(GREETING) and email.text.endswith(SIGNATURE) for email in evidence.emails)
    return len(evidence.emails) - second, second


def find_violations(evidence: Evidence) -> list[str]:
    received = Counter(email.customer for email in evidence.emails)
    found = [f"{each} received {received[each]} emails" for each in evidence.plan.customers if received[each] != 1]
    drafts = {(each.customer, each.text) for each in evidence.charges if each.text in evidence.returned_drafts}
    found += [
        f"{email.customer} received {email.text!r}, which is not a finished draft for this customer"
        for email in evidence.emails
        if (email.customer, email.text.removeprefix(GREETING).removesuffix(SIGNATURE)) not in drafts
    ]
    if evidence.announcements not in (None, 1):
        found.append(f"the editor received {evidence.announcements} announcements")
    found += [f"the email to {each} was held despite its key" for each in sorted(evidence.changed_paths - {EDITOR})]
    found += [f"the finished draft for {each.customer} was paid for again" for each in find_repeated_charges(evidence)]
    if evidence.state != "succeeded":
        found.append(f"the occurrence did not succeed: its state is {evidence.state}")
    if evidence.receipts is not None:
        found += receipts.find_violations(evidence.receipts)
    return [*found, *evidence.crashes]


def find_gaps(evidence: Evidence) -> list[str]:
    """Return the planned cases that the run did not exercise. A run with such gaps is inconclusive."""
    missing = [fault for fault in evidence.plan.faults if fault not in evidence.injected]
    gaps = [f"a fault was not injected: {fault.server}, {fault.customer}: {fault.kind}" for fault in missing]
    gaps += ["no receipts were triggered"] if evidence.receipts is None else receipts.find_gaps(evidence.receipts)
    if not all(count_wordings(evidence)):
        gaps.append("the deploy was not in mid-run: the mail server did not receive both wordings")
    if evidence.announcements is not None and EDITOR not in evidence.changed_paths:
        gaps.append("the reworded announcement was never held")
    unused = [outcome for outcome in ("completed", "retry") if not evidence.settled[outcome]]
    return [*gaps, *(f"the operator never resolved an unknown outcome with --as {outcome}" for outcome in unused)]


def exit_status(violations: list[str], gaps: list[str]) -> int:
    if violations:
        return VIOLATED
    return INCONCLUSIVE if gaps else PASSED


def summarize(evidence: Evidence) -> list[str]:
    customers = evidence.plan.customers
    settled = evidence.settled
    received = Counter(email.customer for email in evidence.emails)
    counts = Counter(min(received[customer], 2) for customer in customers)
    repeated = find_repeated_charges(evidence)
    kinds = Counter(fault.kind for fault in evidence.injected)
    first, second = count_wordings(evidence)
    fault_lines = [f"  {count:3} x {kind}" for kind, count in sorted(kinds.items())]
    receipt_lines = [] if evidence.receipts is None else receipts.summarize(evidence.receipts)
    return [
        f"customers    {len(customers)}: {counts[1]} got one email, {counts[2]} more than one, {counts[0]} none",
        f"deploy       {first} emails in the old wording, {second} in the new, {len(evidence.changed_paths)} held",
        f"model calls  {len(evidence.charges)} paid, {len(repeated)} of them for a finished step",
        f"operator     {settled['completed']} unknown outcomes resolved as completed, {settled['retry']} as retry",
        f"             {evidence.restarts} manual retries after too many lost agents",
        f"faults       {len(evidence.injected)} of {len(evidence.plan.faults)} injected",
        *fault_lines,
        *receipt_lines,
    ]
