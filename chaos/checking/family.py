"""Checks a family of elections, from the terms that its replicas have recorded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import combinations

from chaos.history import FAMILY, Event, History, MemberTerm
from chaos.sickness import FREEZES
from chaos.verdict import Count, Finding

SUBJECT = f"lease/{FAMILY}*"
PARTITIONS = ("isolate", "one-way", "deaf", "bridge", "ring", "flapping")
# A rebalance is under way for this long after a leader was asked to step down.
REBALANCE_US = 2_000_000


def is_offer(event: Event) -> bool:
    return event.subject.startswith(f"lease/{FAMILY}") and event.why.startswith("step_down")


def is_even(shares: Collection[int]) -> bool:
    return max(shares) - min(shares) <= 2 or 10 * max(shares) <= 11 * min(shares)


def check_family(history: History) -> Iterator[Finding]:
    if not history.header.family_size:
        return
    by_name: dict[str, list[MemberTerm]] = {}
    for term in history.member_terms:
        by_name.setdefault(term.name, []).append(term)
    for terms in by_name.values():
        for old, new in combinations(terms, 2):
            yield from _check_succession(history, old, new)
    yield from _check_partitions(history)
    yield from _check_shares(history)


def _finding(kind: str, count: Count, at_us: int, text: str) -> Finding:
    return Finding(kind=kind, count=count, subject=SUBJECT, at_us=at_us, text=text)


def _runs_at(history: History, term: MemberTerm, at_us: int) -> bool:
    until_us = term.until_us or next((each.until_us for each in history.processes if each.name == term.client), None)
    return term.from_us <= at_us and (until_us is None or at_us < until_us)


def _was_frozen(history: History, term: MemberTerm, before_us: int) -> bool:
    freezes = [each for each in history.faults if each.kind in FREEZES and term.client in each.target.split(",")]
    return any(each.from_us <= before_us and term.from_us <= (each.until_us or before_us) for each in freezes)


def _check_succession(history: History, old: MemberTerm, new: MemberTerm) -> Iterator[Finding]:
    start = f"{new.client} started to lead {new.name} with token {new.token}"
    if _runs_at(history, old, new.from_us):
        if not _was_frozen(history, old, new.from_us):
            yield _finding("leaders-overlap", "twice", new.from_us, f"{start}, while {old.client} still led it")
        elif old.was_valid:
            yield _finding("valid-after-loss", "twice", new.from_us, f"{start}, while {old.client}'s lease was valid")
    if new.token <= old.token:
        yield _finding("token-order", "other", new.from_us, f"{start}, after {old.client} with token {old.token}")
    if new.read < (known := max(old.read, old.stored)):
        text = f"{start} and the checkpoint {new.read}, although {old.client} had reached {known}"
        yield _finding("offset-rewound", "twice", new.from_us, text)


def _count_shares(history: History, at_us: int) -> list[int]:
    """Return the number of running terms of each replica. Each node has one replica."""
    shares = Counter(each.client for each in history.member_terms if _runs_at(history, each, at_us))
    return [*shares.values(), *[0] * (len(history.header.nodes) - len(shares))]


def _check_partitions(history: History) -> Iterator[Finding]:
    """Require a partition that started just after a leader was asked to step down, and before the shares were even."""
    offers_us = [each.at_us for each in history.events if is_offer(each)]
    for start_us in (fault.from_us for fault in history.faults if fault.kind in PARTITIONS):
        has_begun = any(start_us - REBALANCE_US <= at_us <= start_us for at_us in offers_us)
        if has_begun and not is_even(_count_shares(history, start_us)):
            return
    text = f"no partition started during a rebalance; leaders were asked to step down {len(offers_us)} times"
    yield _finding("fault-without-effect", "other", history.end_us, text)


def _check_shares(history: History) -> Iterator[Finding]:
    at_us = history.header.family_judged_us
    led = {each.name for each in history.member_terms if _runs_at(history, each, at_us)}
    unled = history.header.family_size - len(led)
    shares = _count_shares(history, at_us)
    if unled or not is_even(shares):
        text = f"after the faults, the replicas led {shares} of the family's elections, and {unled} had no leader"
        yield _finding("uneven", "slow", at_us, text)
