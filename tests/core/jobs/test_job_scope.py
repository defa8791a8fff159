"""Effects that happen once for a job. ``World`` checks snapshots at every step."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Decision, Retry
from sidecar.core.kernel.results import BeginOutcome, Reason
from tests.core.job_world import DAY_MS, WHO
from tests.core.replay_world import IN_DOUBT, KEYED, REJECTED, ReplayWorld

NEW, IN_PROGRESS, COMPLETED, FAILED, UNKNOWN = BeginOutcome
LOOKUP = {"owner_loss": c.OwnerLoss.RETRY}


class Invoices(ReplayWorld):
    def payment(self, **options):
        about = {"tenant": "t", "key": self.key("pay"), "session": self.session, "owner_loss": c.OwnerLoss.UNKNOWN}
        return c.BeginRecord(**about | options, keep_long=True, placement=c.Placement(**KEYED, job_scope=True))

    def pay(self, **options):
        return self.do(self.payment(**options))

    def pay_next(self, **options):
        self.trigger()
        return self.pay(**options)


def paid(**options):
    world = Invoices(**options)
    world.pay()
    world.end("pay", b"receipt")
    world.complete()
    return world


def asked(job_scope=True, **options):
    world = Invoices(**options)
    world.ask("pay", job_scope=job_scope)
    return world


def cause_of(result):
    assert result.reason is Reason.EFFECT_CLAIMED
    return dict(result.facts)["cause"]


@pytest.mark.parametrize("peek", [False, True])
def test_later_occurrence_gets_the_result(peek):
    world = paid()
    key = world.key("pay")
    begun = world.pay_next(peek=peek)
    assert (begun.outcome, begun.result, begun.key, world.record("pay")) == (COMPLETED, b"receipt", key, None)


def test_default_scope_and_other_keys_are_new():
    world = paid()
    world.trigger()
    assert world.begin("pay", **KEYED).outcome is NEW
    assert world.begin("pay-2", job_scope=True).outcome is NEW


def test_other_job_has_its_own_effects():
    world = paid()
    world.define("k")
    world.serve(world.session, jobs=("k",), plain_keys=True)
    world.do(c.TriggerJob(tenant="t", name="k", **WHO))
    (run,) = world.machine.runs_of_job("t", "k")
    assert world.pay(key=f"{world.machine.idempotency_key(run)}-pay").outcome is NEW


def test_peek_begins_nothing():
    world = Invoices()
    assert (world.pay(peek=True).reason, world.record("pay")) == (Reason.RECORD_NOT_FOUND, None)
    assert world.do(replace(world.payment(peek=True), placement=c.Placement())).reason is Reason.INVALID_COMMAND


def test_shared_result_passes_the_usual_checks():
    world = paid()
    assert world.pay().reason is Reason.RUN_NOT_FOUND
    assert world.pay_next(fingerprint=b"other").reason is Reason.RECORD_MISMATCH
    world.do(c.SetSwitch(mode=c.SwitchMode.KILL, tenant="t", **WHO))
    assert world.pay().reason is Reason.SWITCHED_OFF


def test_repeated_request_reads_the_shared_result_again():
    world = paid()
    world.trigger()
    request = c.Request(command=world.payment(), key=c.RequestKey("t", "", "once"))
    first, second = (world.machine.apply(world.machine.stamp, request)[0] for _ in range(2))
    assert first == second and second.result == b"receipt"
    assert world.machine.cached_result("t", "once").result == b""


def test_repeated_request_survives_a_reopened_failure():
    world = Invoices()
    world.pay()
    world.end("pay", retryable=False)
    request = c.Request(command=world.payment(), key=c.RequestKey("t", "", "once"))
    assert world.machine.apply(world.machine.stamp, request)[0].outcome is FAILED
    world.settle("pay")
    assert world.machine.apply(world.machine.stamp, request)[0].reason is Reason.RECORD_NOT_FOUND


@pytest.mark.gate
@pytest.mark.parametrize("placement", [{"job_scope": True}, {}, {"job_scope": True, "stands_for": "old"}])
@pytest.mark.parametrize(("resolution", "outcome"), list(zip(c.Resolution, [COMPLETED, FAILED, NEW, NEW], strict=True)))
def test_doubt_holds_only_its_own_occurrence(placement, resolution, outcome):
    world = Invoices()
    world.begin("pay", **placement)
    assert world.pay_next().outcome is IN_PROGRESS
    world.created = world.first
    world.end("pay", **IN_DOUBT)
    world.complete()
    assert cause_of(world.pay_next()) == "doubt"
    world.complete()
    assert world.outcome == (State.SUCCEEDED, "", False)
    world.created = world.first
    world.settle("pay", resolution)
    world.complete()
    assert world.pay_next().outcome is outcome


@pytest.mark.gate
@pytest.mark.parametrize(("succeeds", "outcome"), [(True, NEW), (False, COMPLETED)])
def test_added_scope_honours_occurrences_that_can_continue(succeeds, outcome):
    world = Invoices(level=4)
    world.perform("pay", **KEYED)
    world.complete() if succeeds else world.fail(retryable=False)
    world.upgrade(5)
    assert world.pay_next().outcome is outcome


def test_replay_adds_the_scope_to_its_own_record():
    world = Invoices()
    world.perform("pay", **KEYED)
    world.pay()
    world.complete()
    world.pass_time(29 * DAY_MS)
    assert world.pay_next().outcome is COMPLETED


def test_own_result_goes_first():
    world = paid()
    world.trigger()
    world.begin("pay")
    world.end("pay", b"own")
    assert world.pay().result == b"own"


@pytest.mark.gate
@pytest.mark.parametrize(("ending", "attempt"), [(REJECTED, 1), ({"retryable": True}, 2)])
def test_next_occurrence_takes_over_a_failed_try(ending, attempt):
    world = Invoices(history_age_ms=90 * DAY_MS)
    world.pay(**LOOKUP)
    world.end("pay", **ending)
    world.fail(retryable=False)
    assert world.pay_next(**LOOKUP).attempt == attempt
    world.end("pay", b"receipt")
    world.complete()
    world.pass_time(40 * DAY_MS)
    world.created = world.first
    world.retry()
    assert world.begin("pay").result == b"receipt"  # even with the code from before the scope
    world.complete()
    assert world.outcome == (State.SUCCEEDED, "", False)


@pytest.mark.gate
@pytest.mark.parametrize(("days", "outcome"), [(29, COMPLETED), (30, NEW)])
def test_pressure_does_not_shorten_the_retention(days, outcome):
    world = paid(limits=replace(c.Limits(), records_max=2))
    world.pass_time(days * DAY_MS)
    assert world.pay_next().outcome is outcome


def test_late_replay_keeps_the_result_that_it_got():
    world = paid(history_age_ms=90 * DAY_MS)
    world.pay_next()
    world.fail(retryable=False)
    world.pass_time(60 * DAY_MS)
    world.retry()
    assert world.begin("pay").result == world.pay().result == b"receipt"
    world.complete()
    world.wait(DAY_MS)
    assert world.machine.counts()["record_bytes"] == 0


def test_full_store_rejects_only_a_new_loan():
    world = paid()
    world.pay_next()
    world.do(c.SetQuotas(tenant="t", most=(("record_bytes", 1),), **WHO))
    assert world.pay().outcome is COMPLETED
    assert world.pay_next().reason is Reason.RECORDS_FULL


def test_recreated_job_knows_its_effects():
    world = paid()
    world.delete()
    world.define()
    assert world.pay_next().outcome is COMPLETED


def test_restore_keeps_the_backup_and_asks_lookups():
    world = paid()
    world.restore()
    assert world.pay_next().outcome is COMPLETED
    assert world.pay(key=world.key("lost"), **LOOKUP).attempt == 2
    world.pass_time(30 * DAY_MS)
    assert world.pay(key=world.key("new"), **LOOKUP).attempt == 1


def test_effect_running_at_the_backup_is_claimed():
    world = Invoices()
    world.pay()
    world.restore()
    assert cause_of(world.pay_next()) == "doubt"


# ---- approvals


@pytest.mark.gate
@pytest.mark.parametrize("job_scope", [True, False])
def test_request_claims_the_effect_until_it_is_done(job_scope):
    world = asked(job_scope)
    assert cause_of(world.pay_next(peek=True)) == "approval"
    world.created = world.first
    world.decide()
    assert cause_of(world.pay_next()) == "approval"
    world.created = world.first
    assert world.pay().outcome is NEW
    world.end("pay")
    assert world.pay_next().outcome is COMPLETED


@pytest.mark.parametrize("start", [asked, paid])
def test_late_request_continues_without_asking(start):
    world = start(retry=Retry(attempts_max=1))
    world.trigger()
    world.ask("pay", job_scope=True)
    assert (world.row.state, world.row.attempt, world.row.attempts_counted) == (State.RUNNING, 2, 1)
    world.ask("pay", "other", job_scope=True)
    assert [each.function for each in world.machine.actions_of(world.row)] == ["other"]


def test_expired_request_is_asked_again():
    world = asked()
    world.pass_time(8 * DAY_MS)
    assert world.pay_next(peek=True).reason is Reason.RECORD_NOT_FOUND
    world.ask("pay", job_scope=True)
    assert world.row.awaits_actions


def test_approval_of_a_failed_occurrence_claims_nothing():
    world = asked()
    world.decide()
    world.fail(retryable=False)
    assert world.pay_next().outcome is NEW
    world.end("pay")
    world.created = world.first
    world.retry()
    world.complete()
    assert world.outcome == (State.SUCCEEDED, "", False)


@pytest.mark.gate
@pytest.mark.parametrize("is_lifted", [True, False])
def test_rejection_stands_for_thirty_days_unless_lifted(is_lifted):
    world = asked(history_age_ms=DAY_MS)
    world.do(c.SetQuotas(tenant="t", most=(("records", 0),), **WHO))
    world.decide(Decision.REJECT)
    world.complete()
    world.pass_time(29 * DAY_MS)
    claim = world.pay_next()
    assert cause_of(claim) == "rejection"
    if is_lifted:
        key = dict(claim.facts)["key"]
        world.do(c.ResolveRecord(tenant="t", key=key, attempt=1, resolution=c.Resolution.FORGET, **WHO))
    else:
        world.pass_time(DAY_MS)
    assert world.pay(peek=True).reason is Reason.RECORD_NOT_FOUND


def test_rejected_occurrence_can_ask_with_other_arguments():
    world = asked()
    world.decide(Decision.REJECT)
    world.ask("pay", arguments="[1]", job_scope=True)
    world.decide()
    world.fail(retryable=False)
    assert world.pay_next(peek=True).reason is Reason.RECORD_NOT_FOUND
