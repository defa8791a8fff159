"""Checks that the work of a sick replica moved to a healthy one, and that the cluster named a sick worker."""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checking.election import SUBJECT
from chaos.formatting import format_seconds
from chaos.history import History
from chaos.sickness import Sickness
from chaos.verdict import Finding

CANDIDATE_FAULTS = {f"{role}-{sickness}" for role in ("leader", "standby") for sickness in Sickness}


def check_sick_replicas(history: History) -> Iterator[Finding]:
    yield from _check_takeovers(history)
    for each in history.sick_workers:
        subject = f"job/{each.job}"
        if lost := each.triggered - each.succeeded:
            text = f"{lost} of {each.triggered} occurrences did not succeed, although only {each.client} was sick"
            yield Finding(kind="lost-to-sick-worker", count="never", subject=subject, at_us=each.at_us, text=text)
        elif not each.explanation:
            text = f"the cluster did not name the sick worker {each.client} within a minute"
            yield Finding(kind="sickness-unreported", count="other", subject=subject, at_us=each.at_us, text=text)


def _check_takeovers(history: History) -> Iterator[Finding]:
    for fault in history.faults:
        if fault.kind not in CANDIDATE_FAULTS or fault.until_us is None:
            continue
        healthy = (each for each in history.store_writes if each.accepted and each.client != fault.target)
        if not any(fault.from_us < each.since_us and each.at_us <= fault.until_us for each in healthy):
            text = (
                f"{fault.about}, and no healthy replica took over in {format_seconds(fault.until_us - fault.from_us)}"
            )
            yield Finding(kind="no-takeover", count="never", subject=SUBJECT, at_us=fault.until_us, text=text)
