"""A tenant that fills the outbox, the request cache or the list of ended switches takes nothing from another."""

from __future__ import annotations

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.results import Reason, Rejected, Result, SessionOpened
from sidecar.core.machine import Machine
from tests.core.derived import check_derived


class Cluster:
    def __init__(self, level: int, **limits: int) -> None:
        self.machine = Machine(c.Limits(**limits))
        self.now_ms = 1_000
        for each in range(2, level + 1):
            assert not isinstance(self.do(c.SetLevel(level=each, release="test", actor="ann")), Rejected)

    def do(self, command: c.Command, key: c.RequestKey | None = None) -> Result:
        stamp = c.Stamp(self.now_ms, self.now_ms + 1_000_000)
        result, _ = self.machine.apply(stamp, c.Request(command=command, key=key))
        check_derived(self.machine)
        return result

    def notify(self, tenant: str, times: int) -> None:
        manual = Schedule(kind=ScheduleKind.MANUAL)
        spec = JobSpec(owner="o", runbook_url="https://r", schedule=manual, on_missed="https://h")
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant=tenant, name="j", spec=spec),), actor="ann"))
        for _ in range(times):
            self.now_ms += 1
            job = self.machine.job(tenant, "j")
            assert job is not None
            self.do(c.ReportLate(tenant=tenant, name="j", met_ms=job.met_ms, by_ms=self.now_ms))

    def outboxes(self) -> dict[str, list[int]]:
        return {tenant: list(rows) for tenant, rows in self.machine.outboxes.items()}


@pytest.mark.parametrize(
    ("level", "kept"), [(2, {"a": [4], "b": [7, 8, 9]}), (3, {"a": [1, 2, 3, 4], "b": [6, 7, 8, 9]})]
)
def test_a_tenant_evicts_only_its_own_notifications(
    monkeypatch: pytest.MonkeyPatch, level: int, kept: dict[str, list[int]]
) -> None:
    monkeypatch.setattr("sidecar.core.extensions.notifications.webhooks.NOTIFICATIONS_MAX", 4)
    cluster = Cluster(level)
    cluster.notify("a", 4)
    cluster.notify("b", 5)
    assert cluster.outboxes() == kept


def test_a_lower_quota_stops_the_growth_of_an_outbox_and_keeps_its_backlog() -> None:
    cluster = Cluster(3)
    cluster.notify("a", 3)
    cluster.do(c.SetQuotas(tenant="", most=(("notifications", 0),), actor="ann", reason="test"))
    cluster.notify("a", 1)
    cluster.notify("b", 2)
    assert cluster.outboxes() == {"a": [2, 3, 4], "b": [6]}


@pytest.mark.gate
@pytest.mark.parametrize("on_stream", [False, True])
@pytest.mark.parametrize("level", [2, 3])
def test_a_full_request_cache_has_a_reserve_for_small_tenants(level: int, on_stream: bool) -> None:
    cluster = Cluster(level, requests_max=20)
    opened = cluster.do(c.OpenSession(tenant="a", suffix="s"))
    assert isinstance(opened, SessionOpened)

    def is_full(key: c.RequestKey) -> bool:
        result = cluster.do(c.OpenSession(tenant=key.tenant, suffix=f"x{cluster.machine.revision}"), key)
        return isinstance(result, Rejected) and result.reason is Reason.REQUESTS_FULL

    keys = [
        c.RequestKey("a", opened.session, "", n) if on_stream else c.RequestKey("a", "", f"r{n}") for n in range(1, 22)
    ]
    assert [is_full(key) for key in keys] == [False] * 20 + [True]
    assert is_full(c.RequestKey("b", "", "r")) == (level == 2)
    assert is_full(c.RequestKey("b", "", "beyond the reserve"))


@pytest.mark.parametrize("level", [2, 3])
def test_flood_of_ended_switches_evicts_only_own_tenants_history(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    monkeypatch.setattr("sidecar.core.coordination.switches.ENDED_MAX", 3)
    cluster = Cluster(level)
    for tenant in "aabbbbbb":  # Each switch ends the tenant's previous one.
        cluster.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant=tenant, actor="ann", reason="test"))
    assert len(cluster.machine.switches("a", True, "", 10)) == (2 if level == 3 else 1)
