"""Direct checks of the guarantees to clients, which need no search.

The linearizability search (``search.py``) finds many of the same violations, but these checks explain them better.
"""

from __future__ import annotations

import datetime
import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from chaos.history import Belief, DueTime, History, Operation
from chaos.verdict import Finding
from sidecar.dev import effects

# Tolerance for stale reads. A node learns from the leader how stale its state is, and a leader takes time to notice
# that it is partitioned.
STALENESS_SLACK_US = 2_000_000
# Assumed upper bounds, used to decide whether a kill switch could have affected an occurrence. An occurrence waits or
# runs for at most WAITING_US. The leader processes a due time within SETTLED_US.
WAITING_US = 30_000_000
SETTLED_US = 3_000_000


def keys(*operations: Operation) -> tuple[tuple[str, int], ...]:
    """Return the (client, number) pairs by which a finding refers to these operations."""
    return tuple(dict.fromkeys((each.client, each.number) for each in operations))


# ---- leases


def check_single_holder(subject: str, operations: Sequence[Operation], beliefs: Iterable[Belief]) -> Iterator[Finding]:
    """Check that no two clients relied on holding the lease at the same time."""
    grants = {each.token: each for each in operations if each.action == "acquire" and each.outcome == "done"}
    longest: Belief | None = None
    for belief in sorted(beliefs, key=lambda each: each.from_us):
        if longest is not None and belief.token != longest.token:
            both_us = min(belief.until_us, longest.until_us) - belief.from_us
            if both_us > 0:
                yield Finding(
                    kind="two-holders",
                    count="twice",
                    subject=subject,
                    at_us=belief.from_us,
                    text=f"{longest.client} (token {longest.token}) and {belief.client} (token {belief.token}) both "
                    f"had {subject} for {both_us / 1000:.1f} ms; each relied on being the only one",
                    operations=keys(*(grants[each.token] for each in (longest, belief) if each.token in grants)),
                )
        if longest is None or belief.until_us > longest.until_us:
            longest = belief


def check_tokens(subject: str, operations: Sequence[Operation]) -> Iterator[Finding]:
    """Check that fencing tokens increase with each grant, and that each token belongs to one session."""
    first: dict[int, Operation] = {}
    # A heap of grants, ordered by response time. A grant leaves the heap once a later acquire starts after its
    # response. Only then must the later acquire get a higher token.
    answered: list[tuple[int, int, Operation]] = []
    newest: Operation | None = None
    for place, grant in enumerate(operations):
        if grant.action != "acquire" or grant.outcome != "done" or grant.end_us is None:
            continue
        while answered and answered[0][0] < grant.start_us:
            before = heapq.heappop(answered)[2]
            newest = before if newest is None or before.token > newest.token else newest
        heapq.heappush(answered, (grant.end_us, place, grant))
        same = first.setdefault(grant.token, grant)
        if same.session != grant.session:
            yield Finding(
                kind="token-repeated",
                count="twice",
                subject=subject,
                at_us=grant.end_us,
                text=f"{same.client} and {grant.client} were both given {subject} with token {grant.token}: "
                "a fenced resource cannot tell them apart",
                operations=keys(same, grant),
            )
        elif newest is not None and grant.token < newest.token:
            yield Finding(
                kind="token-order",
                count="other",
                subject=subject,
                at_us=grant.end_us,
                text=f"{grant.client} was given {subject} with token {grant.token}, and before that {newest.client} "
                f"with token {newest.token}: a fenced resource would reject the new holder and accept the old one",
                operations=keys(newest, grant),
            )


def check_staleness(subject: str, operations: Sequence[Operation], beliefs: Sequence[Belief]) -> Iterator[Finding]:
    """Check that no local read was more out of date than the staleness that the node reported with it."""
    over_us: dict[int, int] = {}  # token -> time by which its holder had definitely lost the lease
    begun_us: dict[int, int] = {}
    next_us = 1 << 62
    grants = [each for each in operations if each.action == "acquire" and each.outcome == "done"]
    for each in sorted(grants, key=lambda each: -each.token):
        over_us[each.token] = next_us
        begun_us[each.token] = min(each.start_us, begun_us.get(each.token, each.start_us))
        next_us = min(next_us, each.end_us or next_us)
    for each in operations:
        if each.action == "release" and each.outcome == "done" and each.end_us is not None:
            over_us[each.token] = min(each.end_us, over_us.get(each.token, each.end_us))
    for each in operations:
        if each.action != "look" or each.stale_ms <= 0 or each.outcome != "done" or each.end_us is None:
            continue
        since_us = each.start_us - each.stale_ms * 1000 - STALENESS_SLACK_US
        if each.token:
            wrong = over_us.get(each.token, since_us) < since_us
        else:
            wrong = any(belief.from_us < since_us and belief.until_us > each.end_us for belief in beliefs)
        if wrong:
            shown = f"as held with token {each.token}" if each.token else "as free"
            yield Finding(
                kind="too-stale",
                count="other",
                subject=subject,
                at_us=each.end_us,
                text=f"{each.node} showed {subject} {shown} and reported at most {each.stale_ms} ms of staleness, "
                "but the data was older",
                operations=keys(each),
            )


# ---- records


def check_records(subject: str, operations: Sequence[Operation]) -> Iterator[Finding]:
    """Check that a key is completed only once, has a single result, and stays completed."""
    completed = [
        each for each in operations if each.outcome == "done" and "completed" in (each.state, each.action + "d")
    ]
    if not completed:
        return
    first = min(completed, key=lambda each: each.end_us or each.start_us)
    for each in completed:
        again = each.action == first.action == "complete" and each.attempt != first.attempt
        if each.value != first.value or again:
            yield Finding(
                kind="completed-twice",
                count="twice",
                subject=subject,
                at_us=each.end_us or each.start_us,
                text=f"{subject} was completed twice: {first.client} was told {first.value!r}, {each.client} "
                f"{each.value!r}",
                operations=keys(first, each),
            )
            break
    known_us = first.end_us or first.start_us
    for each in operations:
        if each.outcome == "done" and each.start_us > known_us and each not in completed:
            yield Finding(
                kind="lost-write",
                count="never",
                subject=subject,
                at_us=each.end_us or each.start_us,
                text=f"{first.client} was told that {subject} is completed; later {each.client} was told "
                f"{each.state or each.action!r}: the result is gone, and the work may be done again",
                operations=keys(first, each),
            )
            break


# ---- occurrences


def check_due_times(history: History) -> Iterator[Finding]:
    """Compare the work that agents did for each due time with its recorded outcome. See ``sidecar.dev.effects``."""
    checker = effects.EffectChecker()
    checker.take(history.effects)
    kills = list(_kills(history.operations))
    known = {(each.job, each.due_ms): each for each in history.due_times}
    recorded = {
        due: effects.RecordedOutcomes(each.outcomes, each.result, each.complete, each.noted, _kill_status(each, kills))
        for due, each in known.items()
    }
    for due, wrong in checker.find_violations(recorded):
        expected_us = known[due].expected_us if due in known else 0
        when = datetime.datetime.fromtimestamp(due[1] / 1_000, datetime.UTC)
        kind = wrong.kind
        text = wrong.text
        if kind == "no-outcome" and known[due].unread:
            kind = "unread"
            text = "the cluster did not report its outcome in time"
        yield Finding(
            kind=kind,
            count="slow" if kind in ("no-end", "unread") else wrong.count,
            subject=f"job/{due[0]}",
            at_us=getattr(wrong.effect, "at_us", expected_us),
            text=f"{due[0]}, due {when:%Y-%m-%d %H:%M:%S} UTC: {text}",
        )


class Kill(NamedTuple):
    """A kill switch on a job.

    The switch may be active from the start of the ``set`` request. It is definitely active once that request returns.
    """

    job: str
    set: Operation
    cleared: Operation | None


def _kills(operations: Iterable[Operation]) -> Iterator[Kill]:
    mine = [each for each in operations if each.subject.startswith("switch/")]
    clears = {each.value: each for each in mine if each.action == "clear"}
    for each in mine:
        if each.action == "set" and each.state == "kill" and each.outcome != "refused":
            yield Kill(each.subject.removeprefix("switch/"), each, clears.get(each.value))


def _kill_status(due: DueTime, kills: Iterable[Kill]) -> Literal["no", "perhaps", "yes"]:
    """Return whether a kill switch affected this due time: "yes", "perhaps" or "no".

    The result is "perhaps" in two cases:

    * The occurrence was due before the switch was set, but may still have been waiting or running.
    * The occurrence was due shortly before the switch was cleared, so the leader may have processed it after that.
    """
    found: Literal["no", "perhaps", "yes"] = "no"
    for kill in kills:
        over_us = None if kill.cleared is None else kill.cleared.end_us
        if kill.job != due.job or not kill.set.start_us - WAITING_US <= due.expected_us <= (over_us or due.expected_us):
            continue
        clear_us = due.expected_us + 2 * SETTLED_US if kill.cleared is None else kill.cleared.start_us
        found = "perhaps"
        if kill.set.end_us is not None and kill.set.end_us < due.expected_us < clear_us - SETTLED_US:
            return "yes"
    return found


def by_subject(lines: Iterable[Operation]) -> Mapping[str, list[Operation]]:
    found: dict[str, list[Operation]] = defaultdict(list)
    for each in lines:
        found[each.subject].append(each)
    return found
