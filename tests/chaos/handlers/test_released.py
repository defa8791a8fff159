"""Generated handlers in a rolling deploy, which moves an occurrence between the latest release and today's client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from chaos.handlers.command import FORMS, Play, Variant, check
from chaos.handlers.comparison import Outcome, assign_attempts
from chaos.handlers.in_memory import has_tasks
from chaos.handlers.on_call import ATTEMPTS_MAX
from chaos.handlers.trees import Case, Effect, Refund, Shape
from scripts.releases import LATEST

pytestmark = pytest.mark.process


@pytest.fixture(scope="module", params=["async", "sync"])
def form(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def play(form: str) -> Iterator[Play]:
    with FORMS[form].start(LATEST) as play:
        yield play


@pytest.mark.parametrize("client", ["upgraded", "downgraded"])
@pytest.mark.parametrize("variant", [Variant(), Variant(loops=True, hand_overs=True)], ids=["calls", "loops"])
def test_change_of_client_adds_no_hold(form: str, play: Play, variant: Variant, client: str) -> None:
    outcome = Outcome()
    for seed in range(25):
        case = assign_attempts(variant.draw(seed), client, seed)
        if form == "sync" and has_tasks(case):  # Threads wait in real time.
            continue
        result = check(play, case)
        assert not result.verdict.is_finding, str(result)
        outcome.add(seed, *result)
    assert outcome.changes


def hide_amount(shape: Shape) -> Case:
    return Case((Effect(1, keyed=True, carrier="self", flips=(2,), shape=shape),), ("fail",))


HIDDEN_AMOUNTS = {
    **{shape: hide_amount(shape) for shape in ("private", "list", "credential")},
    "approval": Case((Effect(1, keyed=True, amounts=(240, 9000), is_method=True, shape="private"),)),
    "idempotent": Case(endings=("fail",), refunds=(Refund(1, "self", (2,), "float"),)),
}


def test_hidden_amounts_fool_only_an_older_release(form: str) -> None:
    with FORMS[form].start("0.10.0") as play:
        for name, case in HIDDEN_AMOUNTS.items():
            older = check(play, replace(case, released_until=ATTEMPTS_MAX))
            assert older.verdict.is_finding and older.events[-1].kind == "succeeded", (name, str(older))
    with FORMS[form].start() as play:
        assert {check(play, case).verdict.kind for case in HIDDEN_AMOUNTS.values()} == {"right"}
