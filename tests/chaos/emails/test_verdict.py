"""The plan of the email scenario contains every fault, and its verdict detects every kind of failure."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from chaos.emails.plan import CUSTOMERS_MIN, EDITOR, Fault, Kind, Plan, Server, make_plan
from chaos.emails.receipts.verdict import Case, Period, Receipts, summarize
from chaos.emails.servers import Entry
from chaos.emails.verdict import Evidence, exit_status, find_gaps, find_violations

FAULT = Fault(Server.MODEL, "ann", Kind.LATE)
LOST, FINISHED, EXTRA = (Entry("ann", f"Offer {number}", "agent-1") for number in (1, 2, 3))
DRAFT, REWORDED = (Entry("bob", text, "agent-2") for text in ("Offer 4", "Hello! Offer 4 Yours, the team"))
RECEIPTS = Receipts(
    accepted={
        "old": Period.BEFORE_BACKUP,
        "held": Period.BEFORE_BACKUP,
        "late": Period.BEFORE_RESTORE,
        "lost": Period.BEFORE_RESTORE,
        "new": Period.AFTER_RESTORE,
    },
    sent=Counter(["old", "late", "new"]),
    held={"held"},
    cases=Counter(Case),
)
CLEAN = Evidence(
    plan=Plan(["ann", "bob"], [FAULT]),
    emails=[FINISHED, REWORDED],
    announcements=1,
    charges=[LOST, FINISHED, DRAFT],
    returned_drafts={FINISHED.text, DRAFT.text},
    injected=[FAULT],
    settled=Counter(completed=1, retry=1),
    changed_paths={EDITOR},
    restarts=0,
    state="succeeded",
    crashes=[],
    receipts=RECEIPTS,
)


def test_repeated_charge_for_unfinished_call_is_allowed() -> None:
    assert exit_status(find_violations(CLEAN), find_gaps(CLEAN)) == 0


@pytest.mark.parametrize(
    ("change", "status", "message"),
    [
        ({"emails": [FINISHED, FINISHED, REWORDED]}, 1, "ann received 2 emails"),
        ({"emails": [FINISHED, DRAFT, REWORDED]}, 1, "bob received 2 emails"),
        ({"plan": Plan(["ann", "bob", "cy"], [FAULT])}, 1, "cy received 0 emails"),
        ({"emails": [LOST, REWORDED]}, 1, "not a finished draft"),
        ({"returned_drafts": {FINISHED.text}}, 1, "not a finished draft"),
        ({"charges": [*CLEAN.charges, EXTRA]}, 1, "paid for again"),
        ({"returned_drafts": {LOST.text, *CLEAN.returned_drafts}}, 1, "paid for again"),
        ({"announcements": 0}, 1, "received 0 announcements"),
        ({"announcements": 2}, 1, "received 2 announcements"),
        ({"changed_paths": {EDITOR, "bob"}}, 1, "bob was held despite its key"),
        ({"changed_paths": set()}, 3, "never held"),
        ({"emails": [FINISHED, DRAFT]}, 3, "both wordings"),
        ({"state": "unknown"}, 1, "did not succeed"),
        ({"crashes": ["n1 ended by itself"]}, 1, "n1 ended by itself"),
        ({"injected": []}, 3, "not injected"),
        ({"settled": Counter(completed=2)}, 3, "--as retry"),
        ({"receipts": None}, 3, "no receipts"),
    ],
)
def test_each_failure_is_reported(change: dict[str, Any], status: int, message: str) -> None:
    evidence = replace(CLEAN, **change)
    (problem,) = find_violations(evidence) + find_gaps(evidence)
    assert message in problem
    assert exit_status(find_violations(evidence), find_gaps(evidence)) == status


@pytest.mark.parametrize(
    ("change", "status", "message"),
    [
        ({"sent": Counter(["late", "new"])}, 1, "old was accepted before the backup, but neither sent nor listed"),
        ({"sent": Counter(["old", "late"])}, 1, "new was accepted after the restore, but neither sent nor listed"),
        ({"held": set()}, 1, "held was accepted before the backup, but neither sent nor listed"),
        ({"sent": RECEIPTS.sent + Counter(old=1)}, 1, "old was sent 2 times"),
        ({"sent": RECEIPTS.sent + Counter(late=1)}, 1, "late was sent 2 times"),
        ({"sent": RECEIPTS.sent + Counter(held=2)}, 1, "held was sent 2 times"),
        ({"problems": ["a step stalled"]}, 1, "a step stalled"),
        *(({"cases": Counter(Case) - Counter([case])}, 3, f"no receipt was {case}") for case in Case),
    ],
)
def test_each_failure_of_a_receipt_is_reported(change: dict[str, Any], status: int, message: str) -> None:
    evidence = replace(CLEAN, receipts=replace(RECEIPTS, **change))
    (problem,) = find_violations(evidence) + find_gaps(evidence)
    assert message in problem
    assert exit_status(find_violations(evidence), find_gaps(evidence)) == status


def test_receipts_newer_than_backup_are_reported_separately() -> None:
    guaranteed, late, *_ = summarize(RECEIPTS)
    assert guaranteed.endswith(
        "3 in the backup or accepted after the restore: 2 sent once, 1 listed for review, 0 dropped"
    )
    assert late.endswith("2 accepted between backup and restore: 1 sent, 1 lost")


@pytest.mark.parametrize("customers", [CUSTOMERS_MIN, 99, 200])
def test_plan_has_every_fault_kind_on_distinct_requests(customers: int) -> None:
    for seed in range(100):
        plan = make_plan(customers, seed)
        assert {fault.kind for fault in plan.faults} == set(Kind)
        assert len({(fault.server, fault.customer) for fault in plan.faults}) == len(plan.faults)
        assert plan == make_plan(customers, seed)
