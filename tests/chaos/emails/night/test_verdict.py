"""Each check of the night's verdict finds its fault, and no other."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from chaos.emails.night.plan import Incident, recipients
from chaos.emails.night.verdict import Night, Outcome, find_gaps, find_violations
from chaos.emails.servers import Entry


@pytest.fixture
def night() -> Night:
    """A clean night. Each incident has one ticket, which is named after it."""
    night = Night(stopped_at={"old": 1})
    for incident in Incident:
        ticket = incident.name.lower()
        night.outcomes[incident] = Outcome({ticket: "succeeded"}, calls_hit=1, spent_micros=1_010, bill_micros=1_000)
        night.emails += [
            Entry(each, "", "old" if len(night.emails) + n < 2 else "new") for n, each in enumerate(recipients(ticket))
        ]
        night.charges.append(Entry(ticket, "turn 0", ""))
    night.outcomes[Incident.SIDECAR_DOWN].seen_held.add("sidecar_down")
    killed = night.outcomes[Incident.KILL]
    killed.needed_person.add("kill")
    killed.cut_off.add(night.emails[-1].customer)
    killed.spent_micros = 2_000
    night.abandoned.append(night.emails[-1])
    return night


def test_clean_night_passes(night: Night) -> None:
    assert find_violations(night) + find_gaps(night) == []


@pytest.mark.parametrize(
    ("incident", "changes", "message"),
    [
        (Incident.DEPLOYS, {"needed_person": {"deploys"}}, "deploys needed a person"),
        (Incident.RESTART, {"seen_held": {"restart"}}, "restart was held briefly"),
        (Incident.PROVIDER, {"states": {"provider": "failed"}}, "provider ended as failed"),
        (Incident.PROVIDER, {"spent_micros": 1_011}, "the budget shows"),
        (Incident.PROVIDER, {"spent_micros": 989}, "the budget shows"),
        (Incident.SIDECAR_DOWN, {"needed_person": {"sidecar_down"}}, "sidecar_down needed a person"),
        (Incident.KILL, {"needed_person": {"kill", "bystander"}}, "bystander needed a person"),
        (Incident.KILL, {"needed_person": set()}, "kill was cut off, but not held"),
    ],
)
def test_wrong_outcome_is_a_violation(night: Night, incident: Incident, changes: dict[str, Any], message: str) -> None:
    night.outcomes[incident] = replace(night.outcomes[incident], **changes)
    (violation,) = find_violations(night)
    assert message in violation


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda night: night.emails.append(night.emails[-1]), "received 2 emails"),
        (lambda night: night.emails.pop(), "received 0 emails"),
        (lambda night: night.abandoned.append(night.emails[0]), "old abandoned the email"),
        (lambda night: night.stopped_at.update(old=0), "old continued deploys past its wait"),
        (lambda night: night.charges.append(night.charges[0]), "turn 0 of deploys was paid for 2 times"),
        (lambda night: night.problems.append("a crash"), "a crash"),
    ],
)
def test_wrong_log_is_a_violation(night: Night, spoil: Callable[[Night], object], message: str) -> None:
    spoil(night)
    (violation,) = find_violations(night)
    assert message in violation


def test_faults_that_hit_nothing_are_gaps(night: Night) -> None:
    night.outcomes[Incident.PROVIDER].calls_hit = 0
    night.emails = [email._replace(agent="new") for email in night.emails]
    assert find_gaps(night) == ["500s from the provider: no call was hit", "no ticket was handed over"]


def test_deploy_without_a_stopping_replica_is_a_gap(night: Night) -> None:
    night.stopped_at.clear()
    assert find_gaps(night) == ["no busy replica was seen to stop"]
