"""Checks the guide's poller, from the records of its inbox, its leaders and its handlers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from chaos.history import POLLER, Fault, History, PollerAction, PollerStep
from chaos.verdict import Count, Finding

SUBJECT = f"lease/{POLLER}"
ENDS_PROCESS = ("kill", "terminate", "restart", "pod-kill", "agent-kill", "agent-deploy")
ENDS_LEADER = ("agent-kill", "agent-deploy")
# These must last until the leader's lease has expired and another replica polls.
OUTLASTS_LEASE = ("pod-kill", "agent-pause", "agent-cut", "isolate", "one-way", "deaf")


def check_poller(history: History) -> Iterator[Finding]:
    if history.poller_steps:
        yield from _check_messages(history)
        yield from _check_offsets(history)
        yield from _check_faults(history)


def find_untested(history: History) -> Iterator[str]:
    if history.poller_steps and not _count_repeats(history):
        yield f"{SUBJECT}: no message was triggered again, so no key was needed"


def summarize(history: History) -> str:
    """Return the run's figures, or "" if it had no poller."""
    if not history.poller_steps:
        return ""
    occurrences = {each.occurrence for each in _select(history, "ran")}
    return (
        f"{count_messages(history):,} messages started {len(occurrences):,} occurrences in {len(_starts(history))} "
        f"terms. Triggers repeated: {_count_repeats(history)}; rejected by a full queue: "
        f"{len(_select(history, 'rejected'))}"
    )


def count_messages(history: History) -> int:
    return max((each.message for each in _select(history, "arrived")), default=0)


def _count_repeats(history: History) -> int:
    return sum(count - 1 for count in Counter(each.message for each in _select(history, "triggered")).values())


def _select(history: History, *actions: PollerAction) -> list[PollerStep]:
    return [each for each in history.poller_steps if each.action in actions]


def _starts(history: History) -> list[PollerStep]:
    """Return the first fetch of each term."""
    return list({each.token: each for each in reversed(_select(history, "fetched"))}.values())


def _finding(kind: str, count: Count, at_us: int, text: str) -> Finding:
    return Finding(kind=kind, count=count, subject=SUBJECT, at_us=at_us, text=text)


def _check_messages(history: History) -> Iterator[Finding]:
    """Count occurrences and not runs, because the run of a lost replica is retried."""
    occurrences: dict[int, set[int]] = {}
    for step in _select(history, "triggered", "ran"):
        known = occurrences.setdefault(step.message, set())
        if known and step.occurrence not in known:
            yield _finding("message-twice", "twice", step.at_us, f"message {step.message} started another occurrence")
        known.add(step.occurrence)
    missing = set(range(1, count_messages(history) + 1)) - {each.message for each in _select(history, "ran")}
    offset = max((each.message for each in _select(history, "fetched", "stored")), default=0)
    skipped = {message for message in missing if message <= offset and message not in occurrences}
    for message in sorted(skipped):
        text = f"the offset passed message {message}, which started no occurrence"
        yield _finding("message-lost", "never", history.end_us, text)
    if waiting := missing - skipped:
        text = f"{len(waiting)} messages had not run at the end; the first is {min(waiting)}"
        yield _finding("no-end", "slow", history.end_us, text)


def _check_offsets(history: History) -> Iterator[Finding]:
    """Order the terms by token and not by time, so that an acknowledgement to a replaced leader counts too."""
    progress = _select(history, "stored", "triggered")
    for start in _starts(history):
        # The poller triggers a message only after the offset of the one before was acknowledged.
        offsets = (each.message - (each.action == "triggered") for each in progress if each.token < start.token)
        if start.message < (offset := max(offsets, default=0)):
            text = f"{start.client} (token {start.token}) started at offset {start.message}, "
            text += f"but an earlier leader had reached {offset}"
            yield _finding("offset-rewound", "twice", start.at_us, text)


def _check_faults(history: History) -> Iterator[Finding]:
    ends_us = [*(fault.from_us for fault in history.faults[1:]), history.poller_steps[-1].at_us]
    for fault, end_us in zip(history.faults, ends_us, strict=False):
        if missing := _find_missing_sign(history, fault, range(fault.from_us, end_us + 1)):
            yield _finding("fault-without-effect", "other", fault.from_us, f"{fault.about}, but {missing}")


def _find_missing_sign(history: History, fault: Fault, span_us: range) -> str:
    """Describe what should have followed from a fault before the next one, but did not."""
    ended = {each.name for each in history.processes if (each.until_us or -1) in span_us}
    if fault.kind in ENDS_PROCESS and not ended.issuperset(fault.target.split(",")):
        return "its target kept running"
    starts_us = [each.at_us for each in _starts(history) if each.at_us in span_us]
    if fault.kind in OUTLASTS_LEASE:
        starts_us = [at_us for at_us in starts_us if at_us <= (fault.until_us or at_us)]
    if fault.kind in (*ENDS_LEADER, *OUTLASTS_LEASE) and not starts_us:
        return "no successor took over"
    if not any(each.at_us in span_us for each in _select(history, "arrived")):
        return "no message arrived after it"
    return ""
