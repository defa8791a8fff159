"""An attempt that follows tries which may have happened keeps the digests of the first, and names its record."""

import random

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.coordination.requests import fingerprint_of
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs.specification import Retry
from sidecar.core.kernel.levels import Feature, required_level
from sidecar.core.kernel.results import BeginOutcome, Reason
from tests.core.replay_world import IN_DOUBT, KEYED, REJECTED, ReplayWorld

TIMEOUT = {"retryable": True}
HOUR_MS = 3_600_000
BEFORE = Feature.FIRST_TRIES - 1


class Refunds(ReplayWorld):
    """Has the running occurrences a, b and c, which were triggered in this order."""

    def __init__(self, level=Feature.FIRST_TRIES, **options):
        super().__init__(level=int(level), **options)
        self.occurrences = {"a": self.first, "b": self.trigger(), "c": self.trigger()}
        self.names = {self.select(name).key("pay"): name for name in self.occurrences}

    def select(self, name):
        self.created = self.occurrences[name]
        return self

    def command(self, amount, owner_loss=c.OwnerLoss.RETRY, **placement):
        inputs = f"amount={amount}" if self.machine.level >= Feature.FIRST_TRIES else ""
        place = c.Placement(**{"job_scope": True, **KEYED, **placement}, arguments=str(amount), inputs=inputs)
        about = {"tenant": "t", "key": self.key("pay"), "session": self.session}
        return c.BeginRecord(**about, owner_loss=owner_loss, placement=place)

    def pay(self, name, amount, ending=TIMEOUT, **options):
        """Begin and end an attempt. Return the occurrence and the amount of the first try that it was told of."""
        assert self.do(self.select(name).command(amount, **options)).outcome is BeginOutcome.NEW
        record = self.record("pay")
        placement = record.effect.placement
        assert placement.inputs in ("", f"amount={placement.arguments}")
        if ending is not None:
            self.end("pay", **ending)
        return self.names[record.first_key or record.key], int(placement.arguments)

    @property
    def record_bytes(self):
        return self.machine._context.part(Tenants).usage["record_bytes"].total


@pytest.mark.gate
@pytest.mark.parametrize("chain", ["aaa", "abac", "bcab", "cba"])
def test_every_try_names_the_first(chain):
    world = Refunds()
    assert {world.pay(name, amount) for amount, name in enumerate(chain, 20)} == {(chain[0], 20)}
    assert world.record("pay").effect.placement.inputs == "amount=20"


@pytest.mark.parametrize("seed", range(12))
def test_first_try_changes_only_when_no_try_can_have_happened(seed):
    chance = random.Random(seed)
    world = Refunds(retry=Retry(attempts_max=50))
    first = None
    open_tries = set()  # the occurrences whose tries nobody has ruled out
    for amount in range(14):
        name = chance.choice("abc")
        ending = chance.choice(("timeout", "crash", "never started", "rejected", "rejected", "answered", "answered"))
        if not open_tries:
            first = (name, amount)
        assert world.pay(name, amount, None) == first
        is_ruled_out = ending in ("rejected", "answered")
        if ending == "crash":
            world.pass_time(HOUR_MS)
        elif ending == "never started":
            is_ruled_out = world.record("pay").attempt == 1
            lost = {"session": world.session, "lost_session": world.session}
            world.do(c.FailRecord(tenant="t", key=world.key("pay"), attempt=0, retryable=True, **lost))
        elif ending == "answered":
            world.end("pay", **IN_DOUBT)
            world.settle("pay")
        else:
            world.end("pay", **REJECTED if is_ruled_out else TIMEOUT)
        open_tries = open_tries - {name} if is_ruled_out else open_tries | {name}


def test_without_job_scope_only_own_tries_count():
    world = Refunds()
    tries = [world.pay(name, amount, job_scope=False) for amount, name in enumerate("abab", 20)]
    assert tries == [("a", 20), ("b", 21), ("a", 20), ("b", 21)]


def test_clear_rejection_is_no_first_try():
    world = Refunds()
    assert [world.pay("a", 20, REJECTED), world.pay("a", 21, REJECTED)] == [("a", 20), ("a", 21)]
    assert [world.pay("b", 22), world.pay("a", 23), world.pay("c", 24)] == [("b", 22)] * 3


def test_rejection_in_one_occurrence_leaves_the_try_of_another():
    world = Refunds()
    world.pay("a", 20)
    world.pay("b", 21)
    assert [world.pay("a", 22, REJECTED), world.pay("c", 23), world.pay("a", 24)] == [("a", 20)] * 3


@pytest.mark.parametrize("owner_loss", c.OwnerLoss)
def test_try_after_an_operators_answer_is_a_first_one(owner_loss):
    world = Refunds()
    world.pay("a", 20, IN_DOUBT, owner_loss=owner_loss)
    world.settle("pay")
    assert [world.pay("b", 21), world.pay("a", 22)] == [("b", 21)] * 2


def test_crashed_try_is_the_first():
    world = Refunds()
    world.pay("a", 20, None)
    world.pass_time(1)
    world.occurrences["d"] = world.trigger()
    assert world.pay("d", 21) == ("a", 20)


def test_first_try_outlasts_its_record():
    world = Refunds()
    world.pay("a", 20)
    world.pay("b", 21)
    world.select("a").settle("pay", c.Resolution.FORGET)
    assert world.pay("c", 22) == ("a", 20)


def test_hold_is_no_try():
    world = Refunds()
    world.pay("a", 20, stands_for="earlier")
    assert world.pay("b", 21) == ("b", 21)
    assert world.pay("c", 22, stands_for="earlier") == ("c", 22)


def test_hold_keeps_the_try_whose_record_it_replaces():
    world = Refunds()
    world.pay("a", 20)
    world.pay("a", 21, IN_DOUBT, stands_for="earlier")
    world.settle("pay")
    assert world.pay("a", 22) == ("a", 20)


@pytest.mark.parametrize("is_answered", [True, False])
def test_attempt_with_another_policy_that_never_started_keeps_the_first_try(is_answered):
    world = Refunds()
    world.pay("a", 20)
    world.pay("a", 21, TIMEOUT if is_answered else None, owner_loss=c.OwnerLoss.UNKNOWN)
    if not is_answered:
        lost = {"session": world.join(), "lost_session": world.session}
        world.do(c.FailRecord(tenant="t", key=world.key("pay"), attempt=0, retryable=True, **lost))
    assert world.pay("a", 22) == ("a", 20)


def test_each_try_is_a_first_one_before_the_feature():
    world = Refunds(BEFORE)
    assert [world.pay(name, amount) for amount, name in enumerate("aab", 20)] == [("a", 20), ("a", 21), ("b", 22)]
    world.upgrade(int(Feature.FIRST_TRIES))
    assert {world.pay(name, amount) for amount, name in enumerate("acba", 23)} == {("a", 21)}
    assert world.record("pay").effect.placement.inputs == ""


def test_inputs_need_the_feature_and_have_a_bound():
    world = Refunds()
    command = world.command(20)
    assert required_level(command) == Feature.FIRST_TRIES
    too_long = replace(command, placement=replace(command.placement, inputs="x" * 2_049))
    assert world.do(too_long).reason is Reason.INVALID_COMMAND


def test_retry_across_the_raise_is_the_same_request():
    command = Refunds().command(20)
    assert fingerprint_of(command) == fingerprint_of(replace(command, placement=replace(command.placement, inputs="")))


def test_inputs_and_first_key_count_against_capacity():
    def measure(level):
        world = Refunds(level)
        world.pay("a", 20)
        world.pay("b", 21)
        return world.record_bytes, world.select("a").key("pay")

    (before, _), (after, key) = measure(BEFORE), measure(Feature.FIRST_TRIES)
    assert after - before == 2 * len("amount=20") + len(key)
