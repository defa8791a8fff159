"""The checker of quotas follows the product when a request reaches the log twice."""

from __future__ import annotations

import pytest

from chaos.sim.checkers.tenants import TenantChecker
from chaos.sim.profiles import Shape
from chaos.sim.world.world import World
from sidecar.core.commands import OpenSession, Request, RequestKey, SetQuotas
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Done


def set_quota(sessions: int, name: str) -> Request:
    command = SetQuotas(tenant="t", most=(("sessions", sessions),), actor="ann", reason="test")
    return Request(command=command, key=RequestKey(tenant="t", origin="", name=name) if name else None)


@pytest.mark.parametrize(
    ("first", "last", "violations"), [("one", "one", []), ("one", "three", ["share"]), ("", "", ["share"])]
)
def test_duplicate_request_does_not_lower_quota_again(first: str, last: str, violations: list[str]) -> None:
    checkers = World(0, Shape()).checkers
    checker = TenantChecker(checkers)
    for request in (set_quota(0, first), set_quota(5, "two"), set_quota(0, last)):
        checker.on_apply("n1", request, Done(revision=0), (), lambda _: False)
    opened = Event(revision=1, kind=Kind.SESSION_OPENED, tenant="t", subject="s", cluster_ms=0, wall_ms=0)
    checker.on_apply("n1", Request(command=OpenSession(tenant="t", suffix="s")), Done(revision=1), [opened], bool)
    assert list(checkers.violations) == violations
