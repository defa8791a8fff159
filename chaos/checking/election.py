"""Checks and measures an election among ``@agent.leader`` replicas, from their own records and the store's.

A replica leads from the first line of its function to the last, whatever its lease says. A frozen or hung leader
overlaps with its successor. That overlap is counted, but it is a violation only if the function goes on afterwards.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import pairwise

from chaos.formatting import format_seconds
from chaos.history import ELECTED, History, Leadership
from chaos.sickness import FREEZES
from chaos.verdict import Count, Election, Failover, Finding

SUBJECT = f"lease/{ELECTED}"
# A resumed function may write this often before its stop arrives. Unlike a time, a count suits a slow machine too.
WRITES_AFTER_FREEZE_MAX = 10


def check_election(history: History) -> Iterator[Finding]:
    yield from _check_overlaps(history)
    yield from _check_tokens(history)
    yield from _check_store(history)
    if at_us := history.header.unsettled_us:
        limit = format_seconds(history.header.recovery_ms_max * 1_000)
        text = f"after {limit} without a fault, no replica led or one was not in the queue; later faults were skipped"
        yield _finding("not-recovered", "slow", at_us, text)


def find_untested(history: History) -> Iterator[str]:
    """Name a freeze that proved nothing about fencing."""
    was_frozen = any(fault.kind in FREEZES and fault.hit_holder == SUBJECT for fault in history.faults)
    if was_frozen and all(write.accepted for write in history.store_writes) and not any(_check_store(history)):
        yield f"{SUBJECT}: a leader was frozen, but the store received no stale write to reject"


def _finding(kind: str, count: Count, at_us: int, text: str) -> Finding:
    return Finding(kind=kind, count=count, subject=SUBJECT, at_us=at_us, text=text)


def _overlaps(history: History) -> Iterator[tuple[Leadership, Leadership]]:
    """Yield each pair of functions of which the first was still running when the second started."""
    exits_us = {each.name: each.until_us for each in history.processes}

    def runs_at(leadership: Leadership, at_us: int) -> bool:
        until_us = leadership.until_us or exits_us.get(leadership.client)
        return until_us is None or until_us > at_us

    running: list[Leadership] = []
    for new in history.leaderships:
        running = [old for old in running if runs_at(old, new.from_us)]
        yield from ((old, new) for old in running)
        running.append(new)


def _was_frozen(history: History, client: str, at_us: int) -> bool:
    freezes = [each for each in history.faults if each.kind in FREEZES and client in each.target.split(",")]
    return any(each.from_us <= at_us <= (each.until_us or at_us) for each in freezes)


def _check_overlaps(history: History) -> Iterator[Finding]:
    for old, new in _overlaps(history):
        own = [each for each in history.store_writes if (each.client, each.since_us) == (old.client, old.from_us)]
        late = [each for each in own if each.sent_us > new.from_us]
        if not _was_frozen(history, old.client, new.from_us) or len(late) > WRITES_AFTER_FREEZE_MAX:
            text = f"{old.client} (token {old.token}) still ran its leader function after {new.client} "
            text += f"(token {new.token}) had started, and sent {len(late)} more writes"
            yield _finding("leaders-overlap", "twice", new.from_us, text)
        if trusted := next((each for each in late if each.valid), None):
            delay = format_seconds(trusted.sent_us - new.from_us)
            text = f"lease.valid was still true for {old.client} {delay} after {new.client} had started to lead"
            yield _finding("valid-after-loss", "twice", trusted.sent_us, text)


def _check_tokens(history: History) -> Iterator[Finding]:
    for old, new in pairwise(history.leaderships):
        if new.token <= old.token:
            text = f"{new.client} led with token {new.token} after {old.client} with token {old.token}: "
            text += "a fenced store cannot recognize the newer leader"
            yield _finding("token-order", "other", new.from_us, text)


def _check_store(history: History) -> Iterator[Finding]:
    """Order the leaders by their start. Comparing tokens would only repeat the store's own decision."""
    for before, write in pairwise(each for each in history.store_writes if each.accepted):
        if write.since_us < before.since_us:
            text = f"the store accepted a write of {write.client} after one of its successor {before.client}"
            yield _finding("stale-write", "twice", write.at_us, text)


def measure_election(history: History) -> Election | None:
    """Attribute each overlap, pause and rejected write to the last fault that began before it ended."""
    if not history.leaderships:
        return None
    starts_us = [fault.from_us for fault in history.faults]

    def fault_at(at_us: int) -> int:
        return bisect_left(starts_us, at_us) - 1

    accepted_us = [each.at_us for each in history.store_writes if each.accepted]
    # A pause that never ended lasts until the suite stopped waiting.
    marks_us = sorted([*accepted_us, history.header.unsettled_us]) if history.header.unsettled_us else accepted_us
    pauses_us: dict[int, int] = {}
    for before_us, after_us in pairwise(marks_us):
        place = fault_at(after_us)
        pauses_us[place] = max(pauses_us.get(place, 0), after_us - before_us)
    overlaps = [fault_at(new.from_us) for _, new in _overlaps(history)]
    rejected = [fault_at(each.at_us) for each in history.store_writes if not each.accepted]
    failovers = [
        Failover(
            kind=fault.kind,
            hit_raft_leader=fault.hit_leader,
            overlaps=overlaps.count(place),
            leaderless_us=pauses_us.get(place, 0),
            rejected=rejected.count(place),
        )
        for place, fault in enumerate(history.faults)
        if not fault.kind.startswith("worker-")
    ]
    return Election(
        ttl_ms=history.header.election_ttl_ms,
        leaders=len(history.leaderships),
        sync_leaders=sum(each.is_sync for each in history.leaderships),
        writes=len(history.store_writes),
        stale_accepted=len(list(_check_store(history))),
        failovers=tuple(failovers),
    )
