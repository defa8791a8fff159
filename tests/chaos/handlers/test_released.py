"""Generated handlers in a rolling deploy, which moves an occurrence between the latest release and today's client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from chaos.handlers.command import FORMS, Play, Variant, check
from chaos.handlers.comparison import Outcome, assign_attempts
from chaos.handlers.in_memory import has_tasks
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
