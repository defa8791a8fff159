"""The backoff of a replica that keeps failing. A twin follows every command."""

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.runs import replica_health
from sidecar.core.jobs.specification import Retry
from tests.core.jobs.fleet import BLOCKED, Fleet


@pytest.mark.gate
def test_delay_doubles_until_a_success():
    fleet = Fleet().sicken()
    fleet.add(count=15)
    for seconds in (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600):
        assert (fleet.wait_for_run(), len(fleet.runs()), fleet.blamed) == (seconds, 1, [fleet.sick])
        fleet.end()
    assert fleet.wait_for_run() == 600
    fleet.end(succeeds=True)
    assert (len(fleet.runs()), fleet.blamed) == (2, [])


def test_backoff_spares_other_handlers():
    fleet = Fleet().sicken()
    for name in ("j", "j2", "other"):
        fleet.add(name)
    assert [run.job for run in fleet.runs()] == ["other"]
    fleet.end(succeeds=True)
    assert not fleet.runs()


@pytest.mark.gate
@pytest.mark.parametrize(
    "how", [{"retryable": False}, {"not_now": True, "retry_after_ms": 9_000}, {"worker_stopped": True}], ids=str
)
def test_other_ends_do_not_count(how):
    fleet = Fleet()
    fleet.add(count=9)
    for _ in range(6):
        fleet.end(**how)
    assert (len(fleet.runs()), fleet.blamed) == (2, [])


def test_holds_do_not_count():
    fleet = Fleet()
    fleet.session = fleet.sick
    for _ in range(4):
        fleet.trigger()
        fleet.effect("mail", in_doubt=True)
        fleet.fail()
        assert fleet.row.held and not fleet.blamed


def test_one_bad_occurrence_counts_once():
    fleet = Fleet(attempts=6)
    fleet.add()
    for _ in range(6):
        assert fleet.wait_for_run() == 0
        fleet.end()
    assert not fleet.blamed


def test_ignored_timeouts_count_and_free_the_slots():
    fleet = Fleet()
    fleet.define("j2", **fleet.spec | {"timeout_ms": 1_000, "interrupt_grace_ms": 1_000})
    fleet.add("j2", 9)
    for _ in range(4):
        fleet.wait(1_000)
    fleet.add("other", 2)
    assert ([run.job for run in fleet.runs()], fleet.blamed) == (["other"] * 2, [fleet.sick])


def test_level_5_has_no_backoff():
    fleet = Fleet(level=5).sicken()
    fleet.add(count=2)
    assert len(fleet.runs()) == 2


LOSSES = {
    "stuck": lambda fleet: fleet.stall(fleet.good, BLOCKED),
    "draining": lambda fleet: fleet.serve(fleet.good, jobs=("j*",), slots=0),
    "serving others": lambda fleet: fleet.serve(fleet.good, jobs=("other",)),
    "failing": lambda fleet: [fleet.end(fleet.good) for _ in range(3)],
    "gone": lambda fleet: fleet.leave(fleet.good),
}


@pytest.mark.gate
@pytest.mark.parametrize("loss", LOSSES)
def test_backoff_needs_a_substitute(loss):
    fleet = Fleet().sicken()
    fleet.add(count=6)
    fleet.stall(fleet.good, c.ReportedStall(c.StallCause.MISSED_HEARTBEAT, lease="poller"))
    assert not fleet.runs()
    LOSSES[loss](fleet)
    assert len(fleet.runs()) == 2


@pytest.mark.gate
def test_shared_outage_blames_nobody_and_leaves_no_delay():
    fleet = Fleet().sicken()
    fleet.add(count=16)
    for _ in range(3):
        fleet.end(fleet.good)
        assert not fleet.blamed
    fleet.serve(fleet.good, jobs=("j*",), slots=0)
    while fleet.runs():
        fleet.end()
    fleet.wait(5_000)
    fleet.add()
    fleet.end()
    fleet.serve(fleet.good, jobs=("j*",))
    fleet.end(fleet.good, succeeds=True)
    fleet.add(count=2)
    assert fleet.wait_for_run() == 1


@pytest.mark.parametrize(("attempts", "seconds"), [(3, 4), (2, 602)])
def test_first_attempts_go_before_older_retries(attempts, seconds):
    fleet = Fleet(attempts=attempts).sicken()
    fleet.wait(200)
    fleet.add()
    assert (fleet.wait_for_run(), fleet.runs()[0].attempt) == (1, 1)
    fleet.end()
    assert (fleet.wait_for_run(), fleet.runs()[0].attempt) == (seconds, 2)


@pytest.mark.parametrize("queued", [0, 1])
def test_delay_never_misses_a_deadline(queued):
    fleet = Fleet().sicken()
    fleet.define_scheduled("j3", 4_000)
    for _ in range(3):
        fleet.add()
        fleet.wait_for_run()
        fleet.end()
    fleet.add("j3", queued)
    fleet.add_due("j3")
    assert (fleet.wait_for_run(), len(fleet.runs())) == (2, queued + 1)


@pytest.mark.parametrize(("level", "moves"), [(5, False), (6, True)])
def test_retry_prefers_another_free_replica(level, moves):
    fleet = Fleet(level, attempts=3)
    fleet.serve(fleet.good, jobs=("j*",), slots=2)
    fleet.add()
    fleet.end()
    fleet.wait(100)
    assert len(fleet.runs(fleet.good)) == 1 + moves


def test_polling_replicas_back_off_and_substitute():
    fleet = Fleet()
    for session in (fleet.good, fleet.sick):
        fleet.serve(session, jobs=(), slots=0)
    fleet.add(count=7)
    assert fleet.claim(fleet.good)
    for _ in range(3):
        assert fleet.claim(fleet.sick)
        fleet.end()
    fleet.add("other")
    assert fleet.machine.run(fleet.claim(fleet.sick)).job == "other"
    assert not fleet.claim(fleet.sick)
    fleet.wait(1_000)
    assert fleet.claim(fleet.sick) and not fleet.claim(fleet.sick)
    assert fleet.claim(fleet.good)


def test_oldest_handler_is_forgotten(monkeypatch):
    monkeypatch.setattr(replica_health, "HANDLERS_MAX", 1)
    fleet = Fleet().sicken()
    fleet.add()
    fleet.add("other")
    fleet.end(succeeds=True)
    assert [run.job for run in fleet.runs()] == ["j"]


def walk(seed, steps, level):
    """Send random commands. Return after how many of them a backoff kept work waiting."""
    rng = random.Random(seed)
    fleet = Fleet(level, attempts=3).sicken()
    fleet.define_scheduled("j3", 3_000)
    sessions = [fleet.good, fleet.sick, fleet.join(jobs=("j*", "j2"))]
    served = [("j*",), ("j*", "other"), ("j*", "j2"), ("*", "j*"), *[("j", "j2", "j3", "other")] * 4 * (level > 6)]

    def end(session):
        if fleet.runs(session):
            fleet.end(session, succeeds=rng.random() < (0.8 if session == fleet.good else 0.1))

    actions = {
        end: 12,
        fleet.claim: 2,
        lambda _: fleet.add(rng.choice(("j", "j2", "j3", "other"))): 5,
        lambda _: fleet.add_due("j3"): 1,
        lambda _: fleet.wait(rng.choice((100, 600, 2_000, *[20_000] * (level > 6)))): 4,
        lambda _: fleet.define("j2", **fleet.spec | {"retry": Retry(attempts_max=rng.randint(1, 4))}): 0.5,
        lambda _: fleet.do(c.SetLimits(limits=c.Limits(starts_per_second_max=rng.choice((2, 200))))): 0.5,
        lambda session: fleet.serve(session, jobs=rng.choice(served), slots=rng.randint(0, 3)): 1,
        lambda session: fleet.stall(session, *[BLOCKED] * (rng.random() < 0.2)): 1,
    }
    waits = 0
    for action in rng.choices(list(actions), list(actions.values()), k=steps):
        action(rng.choice(sessions))
        waits += bool(fleet.machine._workers.assignment.side_queues)
    return waits


@pytest.mark.slow
@pytest.mark.parametrize("level", [pytest.param(6, marks=pytest.mark.gate), 7, pytest.param(8, marks=pytest.mark.gate)])
def test_random_fleets_agree_with_their_twins(level):
    assert sum(walk(seed, 250, level) for seed in range(8 if level == 6 else 16)) > 500
