"""The backoff and the signs of sick workers, in broken and in healthy fleets. A name ends with its number of jobs."""

import random
from typing import NamedTuple

import pytest

from sidecar.core.kernel.levels import LEVEL, Feature
from tests.core.jobs.workload import DIES, HANGS, Workload
from tests.core.jobs.workload import Situation as S

WITHOUT_BACKOFF = 5  # the feature level


class Worst(NamedTuple):
    """The worst results that eight seeds may have."""

    lost: int  # good inputs that never succeed
    delay_s: int  # of any success, against a cluster without backoff
    blamed_s: int = 0  # by when a sick replica is named, if it must be
    false_blames: int = 0  # seeds
    dying_s: int = 0  # by when the agent is named. With 0, no sign of deaths may appear.


def one(count, takes_s=5, every_s=0, job="mail"):
    return [(at * every_s, job, takes_s) for at in range(count)]


def many(count, takes_s=5, every_s=0, nights=1):
    return [(night * 86_400 + at * every_s, f"j{at}", takes_s) for night in range(nights) for at in range(count)]


def deploy(replicas, at_s=10):
    return [(at_s + 20 * replica, replica) for replica in range(replicas)]


def outage(seconds):
    return lambda attempt: attempt.at_s < seconds and attempt.job != "other"


def fine(attempt):
    return False


def broken(attempt):
    return attempt.replica == 0


def two_503s(attempt):
    return attempt.number < 3


def flaky(attempt, share=0.3):
    return random.Random(f"{attempt.takes_s}{attempt.number}").random() < share


def broken_beside_flaky(attempt):
    return broken(attempt) or flaky(attempt, 0.1)


def bad_deploy(attempt):
    return 0 < attempt.at_s - 10 * attempt.replica < 300


def dies(attempt):
    return attempt.replica == 0 and DIES


def poison(attempt):
    return attempt.job == "poison" and DIES


SITUATIONS = {
    "broken, 1 handler (30)": (Worst(0, 0, 63), S(one(30), broken, sick=1)),
    "broken, 1 handler, 2 min runs": (Worst(0, 0, 1199), S(one(30, 120), broken, sick=1)),
    "broken, 12 handlers": (Worst(0, 0, 11), S(many(12), broken, sick=1, serial=True)),
    "broken, 12 handlers, 4 slots": (Worst(0, 0, 115), S(many(12, 60) + many(12, 60), broken, sick=1, slots=4)),
    "broken, 12 nightly x3, 10 min": (Worst(1, 2665, 1372), S(many(12, 600, nights=3), broken, sick=1, serial=True)),
    "broken, 12 nightly x3, apart": (Worst(0, 0, 3600), S(many(12, 60, 900, 3), broken, sick=1, serial=True)),
    "broken, 3 nightly x3, 10 min": (Worst(3, 0), S(many(3, 600, nights=3), broken, sick=1, serial=True, warm=False)),
    "broken, 6 handlers, 1 min": (Worst(0, 0, 123), S(many(6, 60), broken, sick=1, serial=True)),
    "broken for one handler (30)": (
        Worst(1, 54, 11),
        S(one(30, 5, 1) + one(30, 1, 2, "other"), lambda a: a.replica == 0 and a.job == "mail", sick=1)),
    "broken, 2 of 3 (30)": (Worst(0, 0, 75), S(one(30), lambda a: a.replica < 2, sick=2)),
    "broken, slow failures (30)": (Worst(0, 724, 658), S(one(30, 60), broken, sick=1, fails_in_s=30)),
    "broken, others busy 10m (12)": (Worst(4, 0), S(one(12), broken, sick=1, busy_s=600)),
    "broken, others busy 1h (12)": (Worst(9, 0), S(one(12), broken, sick=1, busy_s=3600)),
    "broken, others busy 10m (3)": (Worst(3, 0), S(one(3), broken, sick=1, busy_s=600)),
    "broken, serial, busy 10m (12)": (Worst(7, 0), S(one(12), broken, sick=1, busy_s=600, serial=True)),
    "broken, once, 2 min runs (40)": (Worst(13, 0), S(one(40, 120), broken, sick=1, once=True)),
    "broken, 3 serial queues (45)": (Worst(4, 59, 33), S(many(3, 10) * 15, broken, sick=1, serial=True)),
    "broken, serial, 2 replicas (30)": (
        Worst(4, 108, 40), S(many(2, 10) * 15, broken, sick=1, serial=True, replicas=2)),
    "broken, 3 of 10 (60)": (Worst(0, 0, 157), S(one(60, 30), lambda a: a.replica < 3, sick=3, replicas=10)),
    "broken, 2 of 3, 12 handlers": (Worst(0, 0, 64), S(many(12, 30), lambda a: a.replica < 2, sick=2, serial=True)),
    "broken, the other leaves (3)": (Worst(3, 0), S(one(3), broken, sick=1, replicas=2, busy_s=600, kills=[(30, 1)])),
    "hangs until timeout (30)": (
        Worst(0, 307, 506), S(one(30, 40), lambda a: a.replica == 0 and HANGS, sick=1, timeout_s=60)),
    "broken, at most once (40)": (Worst(9, 0), S(one(40), broken, sick=1, once=True)),
    "broken, once, 12 handlers": (Worst(10, 0), S(many(12), broken, sick=1, once=True)),
    "broken, one host (30)": (Worst(0, 0, 63), S(one(30), broken, sick=1, hosts="one")),
    "healed after 10m (100)": (
        Worst(1, 266, 60), S(one(100, 30, 12), lambda a: a.replica == 0 and a.at_s < 600, sick=1)),
    "two 503s each, other busy (3)": (Worst(0, 28), S(one(3, 1), two_503s, replicas=2, busy_s=3600)),
    "two 503s, busy, 3 handlers": (Worst(0, 29), S(many(3, 1), two_503s, replicas=2, busy_s=3600)),
    "two 503s each, busy (12)": (Worst(0, 66), S(one(12, 1), two_503s, replicas=2, busy_s=3600)),
    "outage 3s, other busy (3)": (Worst(0, 5), S(one(3, 1), outage(3), replicas=2, busy_s=3600)),
    "outage 3s, busy, 3 handlers": (Worst(0, 5), S(many(3, 1), outage(3), replicas=2, busy_s=3600)),
    "outage 3s, busy (1)": (Worst(0, 0), S(one(1, 1), outage(3), replicas=2, busy_s=3600)),
    "outage 20s, other busy 1m (6)": (Worst(0, 0), S(one(6, 1), outage(20), replicas=2, busy_s=60)),
    "outage 20s (40)": (Worst(17, 0), S(one(40, 1, 1), outage(20))),
    "outage 20s, 12 handlers": (Worst(6, 0), S(many(12, 5, 3), outage(20))),
    "outage 30m (40)": (Worst(30, 0), S(one(40, 1, 60), outage(1800))),
    "outage 30m, other busy (40)": (
        Worst(2, 0), S(one(40, 1, 60) + one(4, 1, 500, "other"), outage(1800), replicas=2, busy_s=3600)),
    "outage 5m, at most once (90)": (Worst(60, 0), S(one(90, 8, 5), outage(300), once=True)),
    "outage 5m, once, busy (90)": (Worst(11, 279), S(one(90, 1, 5), outage(300), once=True, replicas=2, busy_s=3600)),
    "half bad (80)": (Worst(0, 12), S(one(80), fine, bad=0.5)),
    "half bad, sparse (80)": (Worst(0, 0), S(one(80, 5, 60), fine, bad=0.5)),
    "half bad, 12 handlers x3": (Worst(0, 62), S(many(12, 60, nights=3), fine, bad=0.5)),
    "half bad, serial, busy (30)": (Worst(0, 511), S(one(30), fine, bad=0.5, serial=True, replicas=2, busy_s=3600)),
    "half bad, other busy (30)": (Worst(0, 31), S(one(30), fine, bad=0.5, replicas=2, busy_s=3600)),
    "half bad, 2 min runs (40)": (Worst(0, 58), S(one(40, 120), fine, bad=0.5)),
    "half bad, at most once (80)": (Worst(0, 13), S(one(80), fine, bad=0.5, once=True)),
    "flaky 30% (80)": (Worst(3, 11, false_blames=2), S(one(80), flaky)),
    "one buggy job, other busy": (
        Worst(0, 0), S(one(20, 1, 60, "buggy") + one(3, 1, 500), fine, replicas=2, busy_s=3600)),
    "bad deploy of all 5m (40)": (Worst(28, 0), S(one(40, 5, 10), bad_deploy, sick=3)),
    "bad canary (40)": (Worst(18, 0), S(one(40, 2, 2), broken, sick=1, canary=True)),
    "lone, outage 20s (30)": (Worst(9, 0), S(one(30, 1, 2), outage(20), replicas=1)),
    "dies, same host, once (40)": (Worst(12, 0, dying_s=20), S(one(40), dies, once=True)),
    "dies, new host, once (40)": (Worst(12, 0, dying_s=20), S(one(40), dies, once=True, hosts="new")),
    "dies, one host, once (40)": (Worst(12, 0, dying_s=20), S(one(40), dies, once=True, hosts="one")),
    "dies, retried (40)": (Worst(0, 0, dying_s=20), S(one(40), dies)),
    "dies, others busy 10m (3)": (Worst(0, 0, dying_s=20), S(one(3), dies, busy_s=600)),
    "dies, new host, busy 10m (3)": (Worst(0, 0, dying_s=20), S(one(3), dies, busy_s=600, hosts="new")),
    "poison, 2x4 slots (6)": (  # The last trials wait for a slot on the old replica.
        Worst(0, 149, dying_s=21), S(one(1, job="poison") + one(6, 120), poison, replicas=2, slots=4)),
    "poison, lone (3)": (Worst(0, 0, dying_s=20), S(one(1, job="poison") + one(3, 120), poison, replicas=1, slots=4)),
    "SIGKILL deploy of 10 (20)": (
        Worst(0, 0), S(one(20, 600), fine, replicas=10, slots=4, warm=False, kills=deploy(10))),
    "SIGKILL deploy of 3 (9)": (Worst(0, 0), S(one(9, 600), fine, slots=4, warm=False, kills=deploy(3))),
    "SIGKILL twice, lone (4)": (Worst(0, 0), S(one(4, 600), fine, replicas=1, slots=4, kills=[(10, 0), (60, 0)])),
    "SIGKILL 3 times, lone (4)": (
        Worst(0, 0), S(one(4, 600), fine, replicas=1, slots=4, kills=[(10, 0), (60, 0), (120, 0)])),
    "broken, a tenth bad (100)": (Worst(0, 202, 215), S(one(100), broken, sick=1, bad=0.1)),
    "broken, a tenth bad, steady (200)": (Worst(0, 1, 33), S(one(200, 5, 3), broken, sick=1, bad=0.1)),
    "broken, 1 of 2, a few bad, 3 bursts (90)": (
        Worst(0, 142, 2118), S([(at // 30 * 1_000, "mail", 5) for at in range(90)], broken, 1, replicas=2, bad=0.05)),
    "SIGKILL deploy and rollback (9)": (
        Worst(0, 0), S(one(9, 600), fine, slots=4, warm=False, kills=deploy(3) + deploy(3, 200))),
    "broken, serial, busy 20m (200)": (Worst(8, 0), S(one(200), broken, sick=1, busy_s=1200, serial=True)),
    "broken, steady, busy 20m (40)": (Worst(2, 0), S(one(40, 5, 30), broken, sick=1, busy_s=1200)),
    "broken, 4 slots, busy 20m (40)": (Worst(5, 0), S(one(40), broken, sick=1, busy_s=1200, slots=4)),
    "broken, 2 attempts, busy 20m (12)": (Worst(5, 0), S(one(12), broken, sick=1, busy_s=1200, attempts_max=2)),
    "outage 2m, serial, busy 20m (40)": (Worst(4, 172), S(one(40), outage(120), busy_s=1200, serial=True)),
    "a fifth bad, serial, busy 20m (200)": (Worst(0, 110), S(one(200), fine, bad=0.2, busy_s=1200, serial=True)),
    "first 5 bad, serial, busy 20m (20)": (Worst(0, 111), S(one(20), fine, bad_first=5, busy_s=1200, serial=True)),
    "first 10 bad, serial, busy 20m (20)": (Worst(0, 1161), S(one(20), fine, bad_first=10, busy_s=1200, serial=True)),
    "half bad, 4 at once, busy 20m (40)": (Worst(0, 1123), S(one(40), fine, bad=0.5, busy_s=1200, concurrent_max=4)),
    "broken, others flaky, busy 20m (200)": (Worst(15, 0), S(one(200), broken_beside_flaky, sick=1, busy_s=1200)),
    "first 10 bad, 4 at once, busy 20m (20)": (
        Worst(0, 1184), S(one(20), fine, bad_first=10, busy_s=1200, concurrent_max=4)),
    "half bad, serial, sparse, busy (30)": (
        Worst(0, 1450), S(one(30, 5, 120), fine, bad=0.5, busy_s=3600, serial=True)),
}  # fmt: skip

# The jobs lost while the other replicas are busy for 1, 2, 5 and 20 minutes, and the longest delay.
BESIDE_BUSY = {
    "broken, busy {}m (12)": ((0, 1, 3, 5), 0, S(one(12), broken, sick=1)),
    "broken, busy {}m (200)": ((0, 1, 3, 5), 0, S(one(200), broken, sick=1)),
    "broken, serial, busy {}m (12)": ((3, 4, 6, 8), 0, S(one(12), broken, sick=1, serial=True)),
    "broken, 12 handlers, busy {}m": ((0, 1, 3, 5), 0, S(many(12), broken, sick=1, serial=True)),
    "outage 20s, busy {}m (12)": ((0, 0, 0, 0), 0, S(one(12), outage(20))),
    "outage 20s, busy {}m (200)": ((0, 0, 0, 0), 0, S(one(200), outage(20))),
    "outage 2m, busy {}m (12)": ((12, 12, 1, 1), 0, S(one(12), outage(120))),
    "outage 2m, busy {}m (200)": ((200, 150, 1, 1), 0, S(one(200), outage(120))),
    "a fifth bad, busy {}m (12)": ((0, 0, 0, 0), 0, S(one(12), fine, bad=0.2)),
    "a fifth bad, busy {}m (200)": ((0, 0, 0, 0), 9, S(one(200), fine, bad=0.2)),
}
SITUATIONS |= {
    name.format(minutes): (Worst(lost, delay_s), situation._replace(busy_s=60 * minutes))
    for name, (losses, delay_s, situation) in BESIDE_BUSY.items()
    for minutes, lost in zip((1, 2, 5, 20), losses, strict=True)
}


def list_cases():
    for name, (_, situation) in SITUATIONS.items():
        yield pytest.param(name, 8, marks=pytest.mark.slow)
        if not situation.busy_s or len(situation.work) < 200:  # A long queue takes a second per seed.
            yield pytest.param(name, 1, marks=pytest.mark.gate)


@pytest.mark.parametrize(("name", "seeds"), list(list_cases()))
def test_situation_stays_within_its_price(name, seeds):
    worst, situation = SITUATIONS[name]
    false_blames = 0
    for seed in range(seeds):
        run, plain = (Workload(situation, level, seed) for level in (LEVEL, WITHOUT_BACKOFF))
        delay_s = max((at_s - plain.done[item] for item, at_s in run.done.items() if item in plain.done), default=0)
        assert run.lost <= worst.lost and round(delay_s) <= worst.delay_s
        assert run.most_attempts <= (1 if situation.once else situation.attempts_max)
        if situation.serial:
            by_job = sorted(((situation.work[item][1], item) for item in run.done), key=lambda each: each[0])
            assert by_job == sorted(by_job), "a serial job keeps its order"
        false_blames += "healthy" in run.signs
        if worst.blamed_s:
            assert round(run.signs["sick"]) <= worst.blamed_s
        if worst.dying_s:
            assert round(run.signs["dying"]) <= worst.dying_s
            assert Workload(situation, Feature.CRASHES - 1, seed).done == plain.done, "deaths change no assignment"
        else:
            assert set(run.signs) <= {"sick", "healthy"}
        assert ("losing poison" in run.signs) == (situation.fault is poison)
    assert false_blames <= worst.false_blames


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, (_, situation) in SITUATIONS.items() if len(situation.work) <= 12])
def test_restored_node_agrees(name):
    worst, situation = SITUATIONS[name]
    assert Workload(situation, LEVEL, 0, twins=True).lost <= worst.lost
