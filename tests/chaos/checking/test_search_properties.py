"""The search against two others that need no thought: a server that did it, and trying everything."""

from __future__ import annotations

import copy
import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from chaos.checking import check_history, linearizability
from chaos.checking.models import answered_calls, last_signs_of_life, number_of
from chaos.checking.search import Call, TooHard, order
from chaos.history import Belief, Operation
from tests.chaos.histories import history, operations
from tests.chaos.server import Run, Server

LATENCY_US = 10_000
SUBJECTS = ["lease/x", "lease/y", "record/k", "record/l", "record/m", "switch/j"]


@pytest.mark.gate
@given(seed=st.integers(0, 1 << 32), clients=st.integers(1, 20), lost=st.sampled_from((0.0, 0.05, 0.4)))
@settings(max_examples=60, deadline=None)
def test_history_from_correct_server_is_accepted(seed: int, clients: int, lost: float) -> None:
    run = Run(random.Random(seed), SUBJECTS, clients, lost=lost, latency_us=LATENCY_US)
    run.run(300)
    verdict = check_history(history(operations=run.operations, beliefs=run.beliefs))
    assert (verdict.findings, verdict.undecided) == ((), ())


@pytest.mark.gate
@given(seed=st.integers(0, 1 << 32), subject=st.sampled_from(("lease/x", "record/k", "switch/j")))
@settings(max_examples=400, deadline=None)
def test_search_agrees_with_brute_force_on_mutated_history(seed: int, subject: str) -> None:
    rng = random.Random(seed)
    run = Run(rng, [subject], rng.randint(1, 4), lost=0.2, latency_us=LATENCY_US)
    run.run(rng.randint(2, 7))
    operations = changed(rng, run.operations)
    findings, undecided = linearizability(operations, run.beliefs)
    assert not undecided
    assert (not findings) == fits(operations, run.beliefs), "\n".join(map(str, [*operations, *run.beliefs]))


def changed(rng: random.Random, operations: Sequence[Operation]) -> list[Operation]:
    """One or two of them say what another said, or were at another time."""
    found = list(operations)
    for _ in range(rng.randint(1, 2)):
        place = rng.randrange(len(found))
        other = rng.choice(found)
        mine = found[place]
        if rng.random() < 0.5 and mine.end_us is not None:
            shift_us = rng.randrange(-mine.start_us, 3 * LATENCY_US)
            found[place] = replace(mine, start_us=mine.start_us + shift_us, end_us=mine.end_us + shift_us)
        elif mine.action == other.action and mine.outcome == other.outcome:
            told = {"token": other.token, "attempt": other.attempt, "value": other.value, "state": other.state}
            found[place] = replace(mine, **told)
    return sorted(found, key=lambda each: each.start_us)


class Register:
    """Keeps the last value that was set. Nothing tells in which order that was: the hard case."""

    initial = ""

    def step(self, state: str, operation: Operation, latest_us: int) -> str | None:
        if operation.action == "set":
            return operation.value
        return state if state == operation.value else None

    def number(self, operation: Operation) -> int | None:
        return None

    def words(self, state: str) -> str:
        return f"was {state}"


@pytest.mark.gate
@given(
    asked=st.lists(
        st.tuples(st.sampled_from(("set", "read")), st.sampled_from("ab"), st.integers(0, 9), st.integers(0, 9)),
        max_size=6,
    )
)
@settings(max_examples=400, deadline=None)
def test_register_check_agrees_with_brute_force(asked: list[tuple[str, str, int, int]]) -> None:
    lines = [f"c {action} register {start}..{start + length} value={value}" for action, value, start, length in asked]
    calls = [Call(each.start_us, each.end_us or 0, each) for each in operations("\n".join(lines))]

    def is_order(calls: Sequence[Call]) -> bool:
        state: str | None = ""
        for place, call in enumerate(calls):
            if state is None or any(later.end_us < call.start_us for later in calls[place:]):
                return False
            state = Register().step(state, call.operation, call.end_us)
        return state is not None

    assert (order(Register(), calls) is None) == any(map(is_order, itertools.permutations(calls)))


def test_too_complex_history_is_undecided() -> None:
    lines = [f"c set register 0..100 value={value}" for value in "abcdefghijklmnop"]
    asked = operations("\n".join([*lines, "c read register 0..100 value=z"]))
    found = order(Register(), [Call(each.start_us, each.end_us or 0, each) for each in asked], effort_max=1_000)
    assert isinstance(found, TooHard)
    assert found.text.startswith("too hard to decide: 17 operations overlap, up to 17 at a time")


class Event(NamedTuple):
    """Something that must have happened, or may have."""

    from_us: int
    until_us: int | None
    happens: Any  # an operation, or what ends by itself: the number of a grant or an attempt, and what it becomes


def fits(operations: Sequence[Operation], beliefs: Sequence[Belief]) -> bool:
    """Whether any sequence of events gives the answers, with every choice that a server has."""
    required = {id(call.operation) for call in answered_calls(operations)}
    events = [
        Event(each.start_us, each.end_us if id(each) in required else None, each)
        for each in operations
        if id(each) in required or each.outcome == "unknown"
    ]
    numbers = {each.token for each in operations} | {number_of(each.value) for each in operations}
    safe_us = {belief.token: belief.until_us for belief in beliefs}
    events += [Event(safe_us.get(token, 0), None, (token, "")) for token in numbers]
    alive_us = last_signs_of_life(operations, beliefs)
    owners = {each.attempt: each.session for each in operations if each.state == "new"}
    for attempt in range(1, max(each.attempt for each in operations) + 1):
        from_us = alive_us.get(owners.get(attempt, ""), 0)
        events += [Event(from_us, None, (attempt, policy)) for policy in ("retryable", "unknown")]
    return _search(Server(), events, sorted(numbers), set())


def _search(server: Server, left: list[Event], numbers: Sequence[int], seen: set[str]) -> bool:
    ends = [event.until_us for event in left if event.until_us is not None]
    if not ends:
        return True
    arrangement = f"{server} {[id(event.happens) for event in left]}"
    if arrangement in seen:
        return False
    seen.add(arrangement)
    return any(
        _search(after, left[:place] + left[place + 1 :], numbers, seen)
        for place, event in enumerate(left)
        if event.from_us <= min(ends)
        for after in _after(server, event, numbers)
    )


def _after(server: Server, event: Event, numbers: Sequence[int]) -> Iterator[Server]:
    if isinstance(event.happens, tuple):
        after = copy.deepcopy(server)
        after.end(*event.happens)
        yield after
        return
    operation: Operation = event.happens
    for number in {server.counter + 1, *(number for number in numbers if number > server.counter)}:
        after = copy.deepcopy(server)
        after.counter = number - 1  # others have taken the numbers in between
        told = after.ask(operation)
        if event.until_us is None or all(getattr(operation, name) == value for name, value in told.items()):
            yield after
