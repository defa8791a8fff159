"""The notifier on a real log: delivery is at-least-once under any leader, and a slow target delays no other."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from sidecar.core.commands import ApplyJobs, JobDefinition, Missed, SettleDue, Settlement, TriggerJob
from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.extensions.notifications.webhooks import BY_HOOK
from sidecar.core.jobs.specification import ApprovalPolicy, JobSpec, Schedule, ScheduleKind
from sidecar.core.machine import Machine
from sidecar.duties.formats.generic import encode_payload, message_id
from sidecar.duties.notifier import IN_FLIGHT_MAX, Notifier
from sidecar.duties.webhooks import Attempt, Message
from tests.support.proposing import ProposingCluster

MANUAL = Schedule(kind=ScheduleKind.MANUAL)


class Telling:
    """A cluster with the duty on every node. ``answers``: what each address says; None: nothing yet."""

    def __init__(self) -> None:
        self.cluster = ProposingCluster(3)
        self.cluster.leader()
        self.duties: dict[object, Notifier] = {}
        self.answers: dict[str, str | None] = {}
        self.sent: list[Notification] = []

    def send(self, message: Message, done: Callable[[Attempt], None]) -> None:
        (row,) = (each for each in self.told().values() if message_id(each) == message.id)
        self.sent.append(row)
        answer = self.answers.get(row.target, "")
        if answer is not None:
            done(Attempt(answer))

    def until(self, condition: Callable[[], bool], milliseconds: int = 30_000) -> None:
        for _ in range(milliseconds // 50):
            if condition():
                return
            self.cluster.run(50)
            for host in self.cluster.proposing.values():
                if host.node is not None:
                    if host.node not in self.duties:
                        self.duties[host.node] = Notifier(host.proposer, host.node, host.clock, self.send)
                    self.duties[host.node].poll()
        raise AssertionError("it did not come about")

    def apply(self, name: str, schedule: Schedule = MANUAL, tenant: str = "default", **hooks: Any) -> None:
        spec = JobSpec(owner="team", runbook_url="https://r", schedule=schedule, **hooks)
        job = JobDefinition(tenant=tenant, name=name, spec=spec)
        self.cluster.await_call(self.cluster.lead().submit(ApplyJobs(jobs=(job,), actor="ann")))

    def miss(self, name: str, tenant: str = "default") -> None:
        """Record a missed occurrence, as the scheduler does."""
        leader = self.cluster.lead()
        job = leader.machine.job(tenant, name)
        due_ms = job.settled_ms + 1
        settlement = Settlement(
            tenant=tenant,
            name=name,
            revision=job.revision,
            settled_ms=job.settled_ms,
            through_ms=due_ms,
            next_due_ms=0,
            missed=(Missed(due_ms, due_ms, 1, "misfire"),),
        )
        self.cluster.await_call(leader.submit(SettleDue(settlements=(settlement,))))

    def told(self) -> dict[int, Notification]:
        return dict(self.cluster.lead().machine.notifications)


def test_new_leader_resends_undelivered_notification() -> None:
    telling = Telling()
    telling.apply("j", on_missed="https://h")
    telling.answers["https://h"] = None
    telling.miss("j")
    telling.until(lambda: len(telling.sent) == 1)
    telling.cluster.crash(telling.cluster.lead().name)
    telling.answers.clear()
    telling.until(lambda: len(telling.sent) == 2)
    telling.until(lambda: not telling.told())
    first, again = telling.sent
    assert message_id(first) == message_id(again)


def test_a_leader_sends_nothing_while_it_replays_its_log(monkeypatch) -> None:
    telling = Telling()
    telling.apply("j", on_missed="https://h")
    telling.miss("j")
    telling.until(lambda: len(telling.sent) == 1 and not telling.told())
    replayed = []
    resent = []
    apply = Machine.apply

    def apply_and_poll(machine, stamp, request):
        """Poll between two entries, as the timer does during a long replay."""
        for host in telling.cluster.proposing.values():
            if host.node is not None and host.machine is machine and host.node.is_leader() and machine.notifications:
                replayed.append(host.name)
                Notifier(host.proposer, host.node, host.clock, lambda message, _: resent.append(message)).poll()
        return apply(machine, stamp, request)

    monkeypatch.setattr(Machine, "apply", apply_and_poll)
    for name in telling.cluster.proposing:
        telling.cluster.crash(name)
    for name in telling.cluster.proposing:
        telling.cluster.restart(name)
    telling.cluster.leader()
    telling.apply("other")
    assert replayed and not resent


def test_failed_delivery_is_retried_and_hung_target_is_isolated() -> None:
    telling = Telling()
    telling.answers |= {"https://hangs": None, "https://broken": "the answer was 503"}
    for name, target in (("a", "https://hangs"), ("b", "https://broken"), ("c", "https://works")):
        telling.apply(name, on_missed=target)
        telling.miss(name)
    telling.until(lambda: len(telling.sent) >= 3)
    telling.until(lambda: any(row.trouble == "the answer was 503" for row in telling.told().values()))
    del telling.answers["https://broken"]
    telling.until(lambda: [row.job for row in telling.told().values()] == ["a"])
    assert [row.tries for row in telling.sent if row.job == "b"] == [0, 1]


def test_notification_triggers_job_once_and_reports_missing_job() -> None:
    telling = Telling()
    telling.apply("j", on_missed="page-somebody")
    telling.miss("j")
    telling.until(lambda: any(row.trouble for row in telling.told().values()))
    assert "there is no job page-somebody" in next(iter(telling.told().values())).trouble
    telling.apply("page-somebody")
    telling.until(lambda: not telling.told())
    (row,) = telling.cluster.lead().machine.occurrences("default", "page-somebody", None, 10)
    assert row.payload is not None
    event = json.loads(row.payload)
    assert (event["type"], event["data"]["job"], event["data"]["owner"]) == ("job.missed", "j", "team")


@pytest.mark.parametrize("first_attempt_rejected", [False, True])
def test_leader_change_does_not_trigger_notified_job_twice(first_attempt_rejected: bool) -> None:
    telling = Telling()
    telling.apply("j", approval=ApprovalPolicy(notify="pager"))
    if not first_attempt_rejected:
        telling.apply("pager")
    trigger = TriggerJob(tenant="default", name="j", actor="ann", reason="now")
    telling.cluster.await_call(telling.cluster.lead().submit(trigger))
    (row,) = telling.told().values()
    earlier = TriggerJob(tenant="default", name="pager", actor=BY_HOOK, reason="j", payload=encode_payload(row))
    leader = telling.cluster.lead()
    telling.cluster.await_call(leader.submit(earlier, f"{message_id(row)}-0"))
    telling.apply("pager")
    telling.until(lambda: not telling.told())
    assert len(leader.machine.occurrences("default", "pager", None, 10)) == 1


@pytest.mark.gate
def test_late_job_is_notified_once() -> None:
    telling = Telling()
    often = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=60_000)
    telling.apply("j", often, expected_within_ms=1_000, on_missed="https://h")
    telling.until(lambda: bool(telling.sent), 90_000)
    telling.cluster.crash(telling.cluster.lead().name)
    telling.apply("k", on_missed="https://h")
    telling.miss("k")
    telling.until(lambda: len(telling.sent) > 1)
    assert [(row.job, row.what) for row in telling.sent] == [("j", "late"), ("k", "missed")]


def test_hung_receivers_of_one_tenant_do_not_block_others() -> None:
    telling = Telling()
    for number in range(IN_FLIGHT_MAX + 2):
        telling.answers[f"https://h/{number}"] = None
        telling.apply(f"j{number}", tenant="noisy", on_missed=f"https://h/{number}")
        telling.miss(f"j{number}", "noisy")
    telling.until(lambda: len(telling.told()) == IN_FLIGHT_MAX + 2 and len(telling.sent) >= IN_FLIGHT_MAX)
    telling.apply("quiet", on_missed=telling.sent[0].target)
    telling.miss("quiet")
    telling.until(lambda: len(telling.sent) > IN_FLIGHT_MAX)
    assert [row.tenant for row in telling.sent] == ["noisy"] * IN_FLIGHT_MAX + ["default"]


def test_every_batch_of_lateness_checks_includes_all_tenants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.duties.notifier.LATE_CHECK_BATCH", 4)
    checked: list[tuple[str, str]] = []
    monkeypatch.setattr(Notifier, "_check_late", lambda _, *key: checked.append(key))
    telling = Telling()
    noisy = [("noisy", f"j{number}") for number in range(6)]
    quiet = ("quiet", "j")
    for tenant, name in (*noisy, quiet):
        telling.apply(name, Schedule(kind=ScheduleKind.INTERVAL, interval_ms=60_000), tenant, expected_within_ms=1_000)
    telling.until(lambda: len(checked) >= 12)
    assert checked[:12] == [quiet, *noisy[:3], quiet, *noisy[3:], quiet, *noisy[:3]]
