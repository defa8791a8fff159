"""The retained events: a tenant's history is complete from the revision that is reported, also after a restore."""

from __future__ import annotations

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.kernel.events import Event
from sidecar.core.machine import Machine

EVENTS_MAX = 40


class Log:
    def __init__(self, level: int) -> None:
        self.machine = Machine(c.Limits(events_max=EVENTS_MAX))
        self.events: list[Event] = []
        self.apply(c.SetLevel(level=level, release="next", actor="ann", reason="upgraded"))

    def apply(self, command: c.Command) -> None:
        self.events += self.machine.apply(c.Stamp(1, 1), c.Request(command=command))[1]

    def emit(self, tenant: str, count: int = 1) -> None:
        for _ in range(count):
            self.apply(c.OpenSession(tenant=tenant, suffix="x", ttl_ms=60_000))

    def read(self, *tenants: str) -> list[Event]:
        """Return the tenants' retained events, and check that none after the first revision is missing."""
        history = self.machine.event_history
        found = list[Event]()
        first = revision = history.first_revision_of(tenants)
        while events := history.events_for(set(tenants), revision, 7):
            found += [event for event in events if event.tenant in tenants]
            revision = events[-1].revision + 1
        assert found == [event for event in self.events if event.tenant in tenants and event.revision >= first]
        return found


@pytest.mark.parametrize(("level", "kept"), [(2, 0), (3, EVENTS_MAX)])
def test_event_flood_evicts_only_own_tenants_events_from_level_3(level: int, kept: int) -> None:
    log = Log(level)
    log.emit("quiet", EVENTS_MAX)
    log.emit("noisy", 5 * EVENTS_MAX)
    assert (len(log.read("quiet")), len(log.read("noisy"))) == (kept, EVENTS_MAX)


def test_event_quota_limits_retained_events_of_tenant() -> None:
    log = Log(3)
    log.apply(c.SetQuotas(tenant="a", most=(("events", 5),), actor="ann", reason="fair"))
    log.emit("a", 20)
    log.emit("b", EVENTS_MAX)
    assert len(log.read("a")) == 5


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_no_event_is_skipped_across_an_upgrade_and_snapshots(seed: int) -> None:
    chance = random.Random(seed)
    logs = (Log(2), Log(2))
    for step in range(40):
        tenant = chance.choice("abcd")
        count = chance.choice((1, 3, 30))
        for log in logs:
            if step == 10:
                log.apply(c.SetLevel(level=3, release="next", actor="ann", reason="upgraded"))
            log.emit(tenant, count)
        steady, restored = logs
        restored.machine.restore(b"".join(restored.machine.capture().encode()))
        assert restored.machine.digest() == steady.machine.digest()
        assert restored.read("a", tenant) == steady.read("a", tenant)
        history = steady.machine.event_history
        assert history.used.total() == len(history) <= 2 * EVENTS_MAX
