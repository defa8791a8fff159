"""A shared limit spaces the requests of callers that can wait."""

from __future__ import annotations

import random
from collections import Counter
from itertools import count

import pytest

from sidecar.core import commands as c
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Done, LimitQueued, Rejected
from sidecar.core.machine import Machine
from tests.core.derived import check_derived, restored

PATIENT_MS = 3_600_000


class Callers:
    def __init__(self, level=LEVEL, now_ms=10_000, **rates):
        """``rates`` has the requests per minute of each tenant, or of the ``fleet``."""
        self.machine = Machine()
        self.now_ms = now_ms
        self.numbers = count()
        self.asked = {}
        self.grants = []  # (time, request)
        self.ticks = 0
        self.do(c.SetLevel(level=level, release="0", actor="ann"))
        for tenant, rate in rates.items():
            self.do(c.SetSharedLimit(tenant=tenant.removeprefix("fleet"), name="api", actor="ann", requests_max=rate))

    def do(self, command, key=None):
        result, events = self.machine.apply(c.Stamp(self.now_ms, self.now_ms), c.Request(command=command, key=key))
        self.grants += [(self.now_ms, self.asked[each.waiter]) for each in events if each.cause == "granted"]
        return result

    def take(self, tenant="a", **options):
        key = c.RequestKey(tenant, "", str(next(self.numbers)))
        options = {"requests": 1, "tokens": 0, "wait_max_ms": PATIENT_MS, **options}
        take = self.asked[f"{tenant}/{key.name}"] = c.TakeFromLimit(
            tenant=tenant, name="api", request=key.name, **options
        )
        result = self.do(take, key)
        if isinstance(result, Done):
            self.grants.append((self.now_ms, take))
        return result

    def wait(self, ms, late_ms=0):
        until_ms = self.now_ms + ms
        while (at_ms := self.machine.next_deadline_ms()) is not None and at_ms + late_ms <= until_ms:
            self.now_ms = max(self.now_ms, at_ms + late_ms)
            self.do(c.Tick())
            self.ticks += 1
        self.now_ms = until_ms

    def count_by_second(self):
        return list(Counter(at_ms // 1_000 for at_ms, _ in self.grants).values())

    def check_seconds(self, rate, tenant="fleet"):
        """Check that each second has at most 1.25 times the rate, plus its last grant."""
        spaced = [
            (at_ms, take.requests)
            for at_ms, take in self.grants
            if tenant in ("fleet", take.tenant) and take.wait_max_ms > 5_000 and take.requests
        ]
        first = total = 0
        for at_ms, requests in spaced:
            while spaced[first][0] < at_ms - 1_000:
                total -= spaced[first][1]
                first += 1
            assert total <= 1.25 * rate / 60, f"{total} + {requests} by {at_ms} under {rate} a minute"
            total += requests


@pytest.mark.parametrize(("level", "seconds"), [(9, [50, 50, 40]), (10, [11, *[10] * 3, 9] * 2 + [11, 10, 10, 9])])
def test_waiting_callers_pass_evenly(level, seconds):
    callers = Callers(level, a=600)
    for _ in range(140):
        callers.take()
    callers.wait(15_000)
    assert callers.count_by_second() == seconds
    assert callers.ticks <= 150


@pytest.mark.parametrize("wait_max_ms", [0, 5_000])
def test_short_waits_are_not_spaced_but_count(wait_max_ms):
    callers = Callers(a=600)
    assert all(isinstance(callers.take(wait_max_ms=wait_max_ms), Done) for _ in range(30))
    assert isinstance(callers.take(), LimitQueued)
    callers.wait(5_000)
    assert callers.grants[-1][0] == 12_900


def test_short_wait_overtakes_only_by_priority():
    callers = Callers(a=600)
    for _ in range(5):
        callers.take()
    assert "others are ahead" in callers.take(wait_max_ms=0).message
    assert isinstance(callers.take(wait_max_ms=0, priority=1), Done)


def test_last_try_of_a_long_wait_stays_spaced():
    callers = Callers(a=600)
    answers = [type(callers.take(wait_max_ms=0, stays_spaced=True)) for _ in range(4)]
    assert answers == [Done, Done, Rejected, Rejected]


def test_tokens_alone_are_not_spaced():
    callers = Callers(a=600)
    callers.take(requests=40)
    assert isinstance(callers.take(requests=0, tokens=9), Done)


def test_large_take_delays_others_by_at_most_a_step():
    callers = Callers(a=600)
    callers.take(requests=300)
    callers.take(wait_max_ms=5_001)
    callers.wait(6_000)
    assert [at_ms for at_ms, _ in callers.grants] == [10_000, 15_000]


def test_spacing_starts_with_the_upgrade_and_survives_restarts():
    callers = Callers(9, a=600)
    for _ in range(70):
        callers.take()
    callers.do(c.SetLevel(level=10, release="0", actor="ann"))
    for _ in range(40):
        callers.machine = restored(callers.machine)
        callers.wait(200)
    assert callers.count_by_second() == [50, 11, 9]
    check_derived(callers.machine)


@pytest.mark.parametrize(
    "rate", [1, 7, 13, 100, pytest.param(600, marks=pytest.mark.gate), pytest.param(6_001, marks=pytest.mark.slow)]
)
def test_spacing_costs_no_throughput(rate):
    granted = []
    for level in (9, LEVEL):
        callers = Callers(level, a=rate)
        for _ in range(13):
            for _ in range(rate // 6 + 1):
                callers.take()
            callers.wait(10_000 - 1, late_ms=30)
        granted.append(len(callers.grants))
    assert granted == [2 * rate, 2 * rate]


@pytest.mark.gate
def test_no_low_rate_is_rounded_up_too_far():
    for rate in range(1, 400, 12):  # These gain the most when a step's part is rounded up.
        callers = Callers(a=rate)
        for _ in range(rate // 4 + 1):
            callers.take()
        callers.wait(15_000, late_ms=99)
        callers.check_seconds(rate)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 100), marks=pytest.mark.slow)])
def test_no_second_exceeds_the_rate_by_a_quarter(seeds):
    for seed in seeds:
        rng = random.Random(seed)
        tenants = rng.sample(("a", "b", "fleet"), rng.randint(1, 3))
        rates = {tenant: rng.randint(1, rng.choice((30, 300, 3_000, 30_000))) for tenant in tenants}
        callers = Callers(now_ms=rng.randrange(10_000), **rates)
        for _ in range(12):
            if rng.random() < 0.1:
                held = rng.choice(("", "a"))
                callers.do(c.HoldSharedLimit(tenant=held, name="api", for_ms=rng.randrange(3_000), held_by="bot"))
            sizes = rng.choice(((1,), (1,), (0, 1, 2, 5), (1, 1, 1, 40)))
            waits_ms = rng.choice(((PATIENT_MS,), (PATIENT_MS, 5_001), (PATIENT_MS, 0, 3_000)))
            for _ in range(rng.choice((1, 10, 140))):
                options = {"requests": rng.choice(sizes), "wait_max_ms": rng.choice(waits_ms)}
                callers.take(rng.choice("ab"), priority=rng.choice((0, 0, 1)), **options)
                callers.wait(rng.choice((0, 0, 1, 7)))
            callers.wait(rng.randrange(rng.choice((300, 9_000))), late_ms=rng.choice((0, 20, 99, 700)))
        assert callers.grants
        for tenant, rate in rates.items():
            callers.check_seconds(rate, tenant)
