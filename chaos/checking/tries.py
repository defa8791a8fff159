"""Checks that a final answer is final, from the answers to a request's tries and from reads of its effects."""

from __future__ import annotations

from collections.abc import Iterator

from chaos.history import History, TriedRequest, Try
from chaos.verdict import Count, Finding

# These definite errors were not decided by the state machine, so each covers only its own try.
NOT_FINAL = frozenset(
    (
        "DEADLINE",
        "DRAINING",
        "EXPIRED_REQUEST",
        "JOB_BEHIND",
        "NO_LEADER",
        "OVERLOADED",
        "READ_NOT_CONFIRMED",
        "REQUESTS_FULL",
        "STOPPING",
        "WAIT_CANCELLED",
    )
)
# These errors report that the request had an effect, which has ended.
_USED_UP = ("ATTEMPT_STALE", "RUN_NOT_FOUND")
_ALIKE = (
    {"LEASE_HELD", "LOCK_DELAY", "SWITCHED_OFF"},  # An acquire whose wait has timed out may name any of these causes.
    {"", "RECORD_NOT_FOUND"},  # A begin repeats another attempt's outcome only while the record still has it.
)


def is_final(one: Try) -> bool:
    return one.outcome != "unknown" and one.error not in NOT_FINAL


def _denies_effect(one: Try) -> bool:
    return one.outcome == "refused" and not one.is_lost and one.error not in _USED_UP


def check_tries(history: History) -> Iterator[Finding]:
    for request in history.tried_requests:
        yield from check_request(request)
    for case in list_untested(history.tried_requests):
        text = f"no {case} was answered again after a final rejection whose cause had ended"
        yield Finding(kind="fault-without-effect", count="other", subject="tries", at_us=history.end_us, text=text)


def check_request(request: TriedRequest) -> Iterator[Finding]:
    """Yield the first violation. Before the first final answer, a sidecar may undo an effect that nobody received."""
    finals = _list_finals(request)
    first = finals[0]
    looks = [look for look in request.looks if look.start_us >= first.end_us]
    effects = sorted({each.effect for each in finals if each.effect}.union(*(look.effects for look in looks)))
    denial = next(filter(_denies_effect, finals), None)
    if effects and denial is first and looks and not looks[0].effects:
        yield _finding(request, "changed-after-final", "other", f"had effect {effects[0]} after its final rejection")
    elif effects and denial:
        yield _finding(request, "definite-but-happened", "other", f"had effect {effects[0]}, which an answer denied")
    elif any(look.effects and _are_all_denied(request, look.end_us) for look in request.looks):
        yield _finding(request, "definite-but-happened", "other", "had an effect after only definite errors")
    elif len(effects) > 1:
        yield _finding(request, "applied-twice", "twice", f"had the effects {effects}")
    elif denial and not _agree(finals):
        yield _finding(request, "wrong-answer", "other", "got different final answers")
    elif done := next((each for each in finals if each.effect), None):
        kept = [look for look in looks if done.end_us <= look.start_us and look.end_us <= request.effect_ended_us]
        if not all(look.effects for look in kept):
            yield _finding(request, "grant-undone", "never", f"lost effect {done.effect}, which it had reported")


def list_late_tries(request: TriedRequest) -> list[tuple[Try, Try]]:
    """Return pairs of a final rejection and a try that was sent and decided after its cause had ended."""
    finals = _list_finals(request)
    if not _denies_effect(finals[0]):
        return []
    return [(finals[0], each) for each in finals if each.start_us >= max(finals[0].end_us, request.cause_ended_us)]


def list_untested(requests: list[TriedRequest]) -> list[str]:
    return sorted({each.case for each in requests} - {each.case for each in requests if list_late_tries(each)})


def _agree(rejections: list[Try]) -> bool:
    errors = {each.error for each in rejections}
    return len(errors) == 1 or any(errors <= alike for alike in _ALIKE)


def _are_all_denied(request: TriedRequest, until_us: int) -> bool:
    return all(_denies_effect(each) for each in request.tries if each.start_us <= until_us)


def _list_finals(request: TriedRequest) -> list[Try]:
    return sorted(filter(is_final, request.tries), key=lambda each: each.end_us)


def _finding(request: TriedRequest, kind: str, count: Count, what: str) -> Finding:
    tries = "; ".join(map(_describe, sorted(request.tries, key=lambda each: each.start_us)))
    text = f"one {request.case} {what}. The cause had ended at {request.cause_ended_us / 1e6:.3f} s. Tries: {tries}"
    return Finding(kind=kind, count=count, subject=request.subject, at_us=request.tries[-1].end_us, text=text)


def _describe(one: Try) -> str:
    answer = f"effect {one.effect}" if one.effect else one.error or one.outcome
    return f"{one.start_us / 1e6:.3f} to {one.end_us / 1e6:.3f} s at {one.node}: {answer}"
