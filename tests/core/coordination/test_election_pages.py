"""A sick election pages its owner and a healthy one does not, in 43 situations. The known exceptions are listed."""

import pytest

from sidecar.core import commands as c
from sidecar.core.commands import TermEnd
from tests.core.coordination.campaign import Campaign, X
from tests.core.coordination.race import CRASH, Race


def each(seconds, end):
    return lambda *_: (seconds, end)


def kubernetes(deaths):
    return min(10 * 2**deaths, 300)


def deploy(replicas, gap, start=600):
    return [(start + gap * replica, replica) for replica in range(replicas)]


MISSED = None
# For a term's seconds and the number of replicas: the second of the page with a quick restart, and with a backoff.
CRASH_LOOPS = {
    (1, 1): (8, 34), (1, 3): (10, 15), (1, 10): (24, 24), (30, 1): (95, 121), (30, 3): (155, 155),
    (90, 1): (MISSED, 1_241), (90, 3): (MISSED, MISSED), (600, 1): (MISSED, MISSED), (600, 3): (MISSED, MISSED),
}  # fmt: skip
SICK = {
    **{
        f"crash after {seconds} s, {replicas} replicas, {name}": (
            {"plan": each(seconds, CRASH), "replicas": replicas} | options,
            by,
        )
        for (seconds, replicas), (quick, slow) in CRASH_LOOPS.items()
        for name, options, by in (("quick restart", {}, quick), ("backoff", {"restart": kubernetes}, slow))
    },
    "restart before the expiry": ({"plan": each(1, CRASH), "replicas": 1, "grace": 15}, 64),
    "fixed crash loop": ({"plan": lambda race, _: race.now < 1_200 and (1, CRASH), "restart": kubernetes}, 15),
    "crashes and errors": ({"plan": lambda race, _: (1, race.random.choice([CRASH, TermEnd.FAILED]))}, 5),
    "always raises": ({"plan": each(1, TermEnd.FAILED)}, 3),
    "stalls after 10 min": ({"plan": each(600, TermEnd.STALLED)}, 1_200),
    "blocked past its timeout": ({"blocks": 200}, 220),
}
HEALTHY = {
    **{f"disconnect every {seconds} s": {"plan": each(seconds, TermEnd.FAILED)} for seconds in (45, 70, 600)},
    "random disconnects": {"plan": lambda race, _: (race.random.expovariate(1 / 300), TermEnd.FAILED)},
    **{
        f"SIGKILL deploy of {replicas}, {gap} s apart": {"replicas": replicas, "kills": deploy(replicas, gap)}
        for replicas in (3, 10)
        for gap in (5, 40, 90)
    },
    "SIGKILL rollback after 2 min": {"kills": deploy(3, 10) + deploy(3, 10, 740)},
    "SIGKILL rollback after 30 s": {"kills": deploy(3, 10) + deploy(3, 10, 650)},
    "SIGKILL every 10 min, alone": {"replicas": 1, "kills": [(second, 0) for second in range(600, 3_000, 600)]},
    "one outage": {"outages": [(600, 73)]},
    "three outages": {"outages": [(second, 73) for second in (600, 900, 1_200)]},
    "rounds": {"plan": each(5, TermEnd.RETURNED)},
    "rounds, and one replica crashes": {"plan": lambda _, replica: (5, TermEnd.RETURNED if replica else CRASH)},
    "one replica crashes": {"plan": lambda _, replica: replica == 0 and (1, CRASH)},
    "blocked within its timeout": {"blocks": 20},
}
FALSE_PAGES = ("disconnect every 45 s", "SIGKILL rollback after 30 s")


@pytest.mark.gate
@pytest.mark.parametrize("name", SICK)
def test_sick_election_pages_or_shows_crashes(name):
    situation, by = SICK[name]
    race = Race(**situation)
    if by is MISSED:
        assert not race.pages and sum(term.end is CRASH for term in race.world.row.terms) >= 5
    else:
        assert race.pages[0] <= by
        assert len(race.pages) == (16 if "blocks" in situation else 1)
        assert race.world.row.alerting == (name not in ("fixed crash loop", "blocked past its timeout"))


@pytest.mark.gate
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_election_pages_nobody(name):
    assert len(Race(**HEALTHY[name]).pages) == FALSE_PAGES.count(name)


@pytest.mark.gate
def test_restored_twins_page_alike():
    assert Race(each(90, CRASH), 1, kubernetes, twins=True).pages == [1_241]


def test_level_six_keeps_its_pages():
    assert not Race(each(30, CRASH), level=6).pages
    assert Race(each(70, TermEnd.FAILED), level=6).pages


def test_finished_upgrade_clears_a_false_page():
    world = Campaign(6)
    world.lead(TermEnd.FAILED, 3, 600_000)
    world.acquire(world.a)
    world.wait(70_000)
    assert world.state == "failing, alerting"
    world.do(c.SetLevel(level=7, release="0", actor="ann"))
    assert world.state == "none"


@pytest.mark.parametrize("closes", [True, False])
def test_client_reports_an_expired_term(closes):
    world = Campaign(7)
    token = world.acquire(world.a, lock_delay_ms=60_000).token
    world.acquire(world.b)
    lost = {"session": world.a, "expired": True}
    world.do(c.CloseSession(tenant="t", **lost) if closes else c.ReleaseLease(**X, token=token, **lost))
    assert (world.leader, world.row.terms[1].end, world.row.failed_terms) == (world.b, TermEnd.SESSION_EXPIRED, 1)
