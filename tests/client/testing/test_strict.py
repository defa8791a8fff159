"""`run` and `explore` take ``strict`` from the handler's agent, and so meet its holds."""

import functools

import pytest
import tenure
from tenure import testing

sent = []


@pytest.fixture(autouse=True)
def clear():
    sent.clear()


def define(name, **options):
    return tenure.effect(lambda order: sent.append((name, order)), name=name, **{"one_write": True} | options)


ship = define("ship", key="order", scope="job")
refund = define("refund", key="order")
charge = define("charge")
approved = define("approved", key="order", approval=True)
in_stock = tenure.step(lambda: not sent, name="in_stock")


def register(body, strict=True):
    return tenure.Agent("shop", strict=strict).job("orders")(lambda run: body(run))  # noqa: PLW0108  one for each agent


def explore(body):
    return testing.explore(register(body), effects={"request": sent})


@pytest.mark.parametrize("wrap", [lambda handler: handler, functools.partial])
@pytest.mark.parametrize("strict", [False, True])
def test_run_inherits_strict(strict, wrap):
    result = testing.run(wrap(register(lambda run: [charge(5), charge(5)], strict)))
    assert result.state == ("held" if strict else "succeeded")
    assert sent == [("charge", 5)]


@pytest.mark.parametrize("value", ["false", 1, None])
def test_strict_must_be_a_bool(value):
    with pytest.raises(ValueError, match="strict must be True or False"):
        tenure.Agent("shop", strict=value)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("body", "advice"),
    [
        (lambda run: refund(7) if sent else ship(7), "likewise any condition"),
        (lambda run: None if sent else [charge(7), ship(7)], "likewise any condition"),
        (lambda run: [ship(each) for each in (7, 8) if ("ship", each) not in sent], "Make the work list a step"),
        (lambda run: [charge(5), charge(5)], "give it key="),
        (lambda run: run.attempt == 1 and approved(7), "a person has approved"),
    ],
)
def test_explore_finds_the_hold_and_its_remedy(body, advice):
    with pytest.raises(AssertionError, match=advice):
        explore(body).assert_ok()


@pytest.mark.gate
def test_explore_finds_a_missing_one_write():
    unmarked = define("unmarked", one_write=False)
    with pytest.raises(AssertionError, match="one_write=True"):
        explore(lambda run: unmarked(7)).assert_ok()


@pytest.mark.gate
def test_explore_passes_after_the_advised_change():
    explore(lambda run: [ship(7) if in_stock() else refund(7), approved(7)]).assert_ok()
