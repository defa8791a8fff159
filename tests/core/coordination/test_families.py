"""The elections of a family are spread over their replicas, gently."""

import random
from collections import Counter

import pytest

from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.coordination import election_checkpoints, elections
from sidecar.core.coordination.election_balance import IDLE_MS, ROUND_MS, SETTLED_MS
from sidecar.core.coordination.families import FAILURES_COUNT_MS
from sidecar.core.coordination.leases import OFFER_MS
from sidecar.core.kernel.results import LeaseQueued, Reason
from tests.core.coordination.campaign import BY, Campaign

DAY_MS = 86_400_000


class Fleet(Campaign):
    """Replicas that campaign for all names, and step down when they are asked to."""

    def __init__(self, size, level=10, prefix="connector:"):
        super().__init__(level, twins=False)
        self.names = [f"{prefix}{number}" for number in range(size)]
        self.stuck = set()
        self.moves = 0

    def with_twins(self):
        self.twins = Twins(self.machine)
        return self

    def join(self, session, names=None, **fields):
        for name in self.names if names is None else names:
            self.acquire(session, name=name, wait_ms=DAY_MS, **fields)
        return session

    def holder(self, name):
        (holder,) = self.machine.lease("t", name).holders
        return holder

    def end(self, name, end=c.TermEnd.NONE):
        holder = self.holder(name)
        self.do(c.ReleaseLease(tenant="t", name=name, token=holder.token, session=holder.session, end=end))
        self.join(holder.session, [name])

    @property
    def asked(self):
        return [name for name in self.names if self.holder(name).transfer]

    @property
    def shares(self):
        return Counter(self.holder(name).session for name in self.names)

    def run(self, duration_ms):
        for _ in range(duration_ms // ROUND_MS):
            self.wait(ROUND_MS)
            for name in self.asked:
                if name not in self.stuck:
                    self.end(name)
                    self.moves += 1


def two_replicas(size, **options):
    fleet = Fleet(size, **options)
    fleet.join(fleet.a)
    fleet.join(fleet.b)
    return fleet


def test_vacancies_go_to_the_standby_with_the_fewest():
    fleet = two_replicas(30)
    third = fleet.join(fleet.open("c"))
    fleet.close(fleet.a)
    assert fleet.shares == {fleet.b: 15, third: 15}


@pytest.mark.parametrize("options", [{"level": 9}, {"prefix": "connector-"}])
def test_vacancies_keep_the_queue_order_without_a_family(options):
    fleet = two_replicas(12, **options)
    fleet.join(fleet.open("c"))
    fleet.close(fleet.a)
    fleet.run(2 * SETTLED_MS)
    assert (fleet.shares, fleet.moves) == ({fleet.b: 12}, 0)


def test_vacancy_prefers_a_connection_and_then_a_priority():
    fleet = two_replicas(4)
    opened = fleet.do(c.OpenSession(tenant="t", suffix="c", connection="stream", node="n1")).session
    fleet.join(opened, priority=9)
    favourite = fleet.join(fleet.open("d"), priority=1)
    fleet.do(c.DetachSession(session=opened, connection="stream", provisional=True))
    fleet.close(fleet.a)
    assert fleet.shares == {favourite: 4}


@pytest.mark.gate
def test_new_replica_gets_its_share_with_twins():
    fleet = two_replicas(12).with_twins()
    fleet.run(SETTLED_MS + 2 * IDLE_MS)
    assert fleet.shares == {fleet.a: 7, fleet.b: 5}


def test_nothing_moves_before_term_and_standby_have_settled():
    fleet = Fleet(20)
    fleet.join(fleet.a)
    fleet.run(SETTLED_MS)
    late = fleet.join(fleet.open("c"))
    fleet.run(SETTLED_MS - ROUND_MS)
    assert not fleet.moves
    fleet.run(3 * IDLE_MS)
    assert fleet.shares[late] == 9


def test_rounds_move_the_oldest_terms_a_few_at_a_time():
    fleet = two_replicas(200)
    fleet.wait(SETTLED_MS - ROUND_MS)
    rounds = []
    while fleet.shares[fleet.b] < 40:
        fleet.wait(ROUND_MS)
        rounds.append(fleet.asked)
        for name in fleet.asked:
            fleet.end(name)
    assert [len(each) for each in rounds if each] == [1, 1, 2, 4, 8, 8, 8, 8]
    assert [name for each in rounds for name in each] == fleet.names[:40]


def test_few_namespaced_leaders_stay():
    fleet = two_replicas(9)
    fleet.run(3 * SETTLED_MS)
    assert (fleet.moves, fleet.machine.next_deadline_ms() > fleet.now_ms + IDLE_MS) == (0, True)


def test_function_that_does_not_stop_keeps_its_lease():
    fleet = two_replicas(12)
    fleet.stuck = set(fleet.names)
    fleet.run(SETTLED_MS + IDLE_MS)
    assert fleet.asked
    fleet.run(3 * OFFER_MS)
    assert fleet.shares == {fleet.a: 12}


def test_offer_is_not_granted_to_a_standby_that_left():
    fleet = two_replicas(12)
    fleet.wait(SETTLED_MS + IDLE_MS)
    (name,) = fleet.asked
    fleet.do(c.CancelWaits(tenant="t", session=fleet.b, waits=((name, "w"),)))
    fleet.end(name)
    assert fleet.holder(name).session == fleet.a


def test_transferred_prioritised_and_troubled_elections_stay():
    fleet = Fleet(12)
    transferred, prioritised, stalled, failed = fleet.names[:4]
    fleet.join(fleet.b, [transferred])
    fleet.join(fleet.a, [prioritised], priority=1)
    fleet.join(fleet.a)
    fleet.do(
        c.TransferLease(tenant="t", name=transferred, token=fleet.holder(transferred).token, to_session=fleet.a, **BY)
    )
    fleet.report(fleet.a, stalled)
    fleet.end(failed, c.TermEnd.FAILED)
    for name in fleet.names[4:]:
        fleet.end(name)  # The four are now the oldest terms.
    fleet.join(fleet.b)
    fleet.run(SETTLED_MS + 2 * IDLE_MS)
    assert fleet.moves == 5 and {fleet.holder(name).session for name in fleet.names[:4]} == {fleet.a}


def test_transfer_pins_a_target_that_campaigns_later():
    fleet = Fleet(12)
    first, *others = fleet.names
    fleet.join(fleet.b, [first])
    fleet.do(c.TransferLease(tenant="t", name=first, token=fleet.holder(first).token, to_session=fleet.a, **BY))
    fleet.join(fleet.a)
    fleet.join(fleet.b)
    fleet.wait(SETTLED_MS + IDLE_MS)
    assert fleet.asked == others[:1]


def test_paused_family_stays():
    fleet = two_replicas(12)
    fleet.switch(job="")
    fleet.run(2 * SETTLED_MS)
    assert not fleet.moves


@pytest.mark.parametrize(("fails_after_ms", "broken_max"), [(0, 1), (15_000, 53)])  # a share and a tenth
@pytest.mark.gate
def test_failing_replica_gets_nothing_for_a_while(fails_after_ms, broken_max):
    fleet = two_replicas(100)
    broken = 0
    while fleet.now_ms < 10 * SETTLED_MS:
        fleet.run(ROUND_MS if fleet.now_ms < 3 * SETTLED_MS else 2 * IDLE_MS)
        for name in fleet.names:
            holder = fleet.holder(name)
            if holder.session == fleet.b and fleet.now_ms >= holder.granted_ms + fails_after_ms:
                fleet.end(name, c.TermEnd.FAILED)
                broken += 1
    assert 0 < broken <= broken_max
    third = fleet.join(fleet.open("c"))
    fleet.close(fleet.a)
    assert fleet.shares[third] > 80
    fleet.wait(FAILURES_COUNT_MS)
    assert fleet.asked


def test_customer_that_fails_everywhere_blames_no_replica():
    fleet = two_replicas(50)
    fleet.run(SETTLED_MS)
    while not fleet.shares[fleet.b]:
        fleet.run(ROUND_MS)
    for _ in range(4):
        fleet.end(fleet.names[0], c.TermEnd.FAILED)
    fleet.run(4 * IDLE_MS)
    assert fleet.shares[fleet.b] >= 23


def test_raised_level_spreads_a_waiting_family():
    fleet = two_replicas(20, level=9)
    fleet.run(SETTLED_MS)
    fleet.do(c.SetLevel(level=10, release="0", actor="ann"))
    fleet.run(3 * IDLE_MS)
    assert fleet.shares[fleet.b] == 9


@pytest.mark.gate
def test_raised_level_declares_campaigns_beyond_the_old_limit():
    fleet = two_replicas(210, level=9)
    fleet.acquire(fleet.a, name="connector:lock", election=None, steps_down=False)
    fleet.with_twins().do(c.SetLevel(level=10, release="0", actor="ann"))
    terms = {row.name: row.current_term.token for row in fleet.machine.elections("t")}
    assert terms == {name: fleet.holder(name).token for name in fleet.names}


def test_raised_level_leaves_a_locked_command_plain():
    fleet = two_replicas(2, level=9)
    fleet.acquire(fleet.a, name="backup", election=None)
    fleet.do(c.SetLevel(level=10, release="0", actor="ann"))
    assert fleet.machine.election("t", "backup") is None


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_shares_become_even_and_then_stay(seed):
    chance = random.Random(seed)
    fleet = Fleet(chance.randrange(10, 200))
    replicas = [fleet.join(fleet.a)]
    for number in range(chance.randrange(2, 22)):
        replicas.append(fleet.join(fleet.open(f"r{number}")))
        if chance.random() < 0.3:
            fleet.close(replicas.pop(chance.randrange(len(replicas))))
        fleet.run(chance.choice([0, 5_000]))
    fleet.run(4 * SETTLED_MS)
    shares = [fleet.shares[each] for each in replicas]
    assert max(shares) <= min(shares) + max(2, min(shares) * 0.1)
    moves = fleet.moves
    fleet.run(2 * SETTLED_MS)
    assert fleet.moves == moves


def test_waits_are_withdrawn_together_and_stay_rejected():
    fleet = Fleet(3).with_twins()
    fleet.join(fleet.a)
    acquires = [
        c.AcquireLease(tenant="t", name=name, session=fleet.b, wait_ms=DAY_MS, waiter="w") for name in fleet.names
    ]
    keys = [c.RequestKey("t", fleet.b, "", number) for number in (1, 2, 3)]
    for acquire, key in zip(acquires, keys, strict=True):
        assert isinstance(fleet.do(acquire, key=key), LeaseQueued)
    fleet.end(fleet.names[2])
    fleet.do(c.CancelWaits(tenant="t", session=fleet.b, waits=tuple((name, "w") for name in fleet.names)))
    fleet.do(acquires[0], Reason.LEASE_HELD, keys[0])
    assert [len(fleet.machine.lease("t", name).waiters) for name in fleet.names] == [0, 0, 1]
    assert fleet.holder(fleet.names[2]).session == fleet.b


@pytest.mark.parametrize(("level", "declared"), [(9, 200), (10, 210)])
def test_level_sets_the_number_of_elections(level, declared):
    fleet = Fleet(210, level)
    fleet.join(fleet.a)
    assert len(fleet.machine.elections("t")) == declared


@pytest.mark.parametrize("limit", ["BYTES_MAX", "BYTES_PER_TENANT_MAX"])
def test_large_checkpoints_have_a_total_that_spares_the_others(monkeypatch, limit):
    monkeypatch.setattr(election_checkpoints, limit, 5_000)
    fleet = Fleet(3).with_twins()
    fleet.join(fleet.a)
    ann, bob, cid = fleet.names

    def write(name, size, rejected=None):
        fields = {"tenant": "t", "name": name, "session": fleet.a, "token": fleet.holder(name).token}
        fleet.now_ms += 1
        fleet.do(c.CheckpointLease(**fields, sequence=fleet.now_ms, state=b"x" * size), rejected)

    write(ann, 3_000)
    write(bob, 2_000)
    write(ann, 3_001, Reason.CHECKPOINTS_FULL)
    write(cid, elections.SMALL_CHECKPOINT_BYTES + 1, Reason.CHECKPOINTS_FULL)
    assert len(fleet.machine.election("t", ann).checkpoint.state) == 3_000
    write(cid, elections.SMALL_CHECKPOINT_BYTES)
    write(ann, 3_000)
    fleet.do(c.ReleaseLease(tenant="t", name=ann, token=fleet.holder(ann).token, session=fleet.a))
    fleet.do(c.RetireElection(tenant="t", name=ann, **BY))
    write(cid, 3_000)
