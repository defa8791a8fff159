"""Permissions to end a switch, the audit of changes, and access tokens."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.commands import SwitchMode
from sidecar.core.extensions.access import audit
from sidecar.core.extensions.access.audit import AuditEntry
from sidecar.core.extensions.access.tokens import ENDED_MAX, TOKENS_MAX
from sidecar.core.kernel import results
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason
from sidecar.core.machine import Machine
from tests.core.derived import check_derived
from tests.core.job_specs import SPEC

AGENT = Role.AGENT
OPERATOR = Role.OPERATOR
ADMIN = Role.ADMIN
TODAY_MS = 1_800_000_000_000


class Life:
    """A machine that is told who asks."""

    def __init__(self, level: int = LEVEL) -> None:
        self.machine = Machine()
        self.now_ms = 0
        self.do(c.SetLevel(level=level, release="2", actor="a"))

    def do(self, command: c.Command, by: Role | None = None, name: str = "") -> results.Result:
        self.now_ms += 1
        author = None if by is None else Author(name or by.name.lower(), by, "ipv4:", type(command).__name__, "thing")
        stamp = c.Stamp(self.now_ms, TODAY_MS + self.now_ms)
        return self.machine.apply(stamp, c.Request(command=command, by=author))[0]

    def apply(self, *names: str, tenant: str = "t", by: Role | None = None, **fields: Any) -> None:
        jobs = tuple(c.JobDefinition(tenant=tenant, name=name, spec=replace(SPEC, **fields)) for name in names)
        assert isinstance(self.do(c.ApplyJobs(jobs=jobs, actor="ann", reason="new"), by), results.JobsApplied)
        self.settle()

    def settle(self) -> None:
        """Nothing is due, for the whole test."""
        found = self.machine.jobs_to_settle(TODAY_MS + self.now_ms, 1_000)
        settlements = (
            c.Settlement(
                tenant=job.tenant, name=job.name, revision=job.revision, settled_ms=job.settled_ms,
                through_ms=TODAY_MS + self.now_ms, next_due_ms=0,
            )
            for job in found
        )  # fmt: skip
        self.do(c.SettleDue(settlements=tuple(settlements)))

    def set(self, by: Role | None, mode: SwitchMode = SwitchMode.PAUSE, **fields: Any) -> results.Result:
        return self.do(c.SetSwitch(mode=mode, actor="ann", reason="cost", tenant="t", job="j", **fields), by)

    def clear(self, switch: str, by: Role | None) -> results.Result:
        return self.do(c.ClearSwitch(tenant="t", switch=switch, actor="bob", reason="over"), by)

    def changes(self) -> list[AuditEntry]:
        check_derived(self.machine)
        return list(self.machine.audit_entries())


# ---- switches --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("setter", [None, AGENT, OPERATOR, ADMIN])
def test_clearing_switch_requires_equal_or_higher_role(setter: Role | None) -> None:
    """Nor is it replaced: the next one could end by itself, a moment later."""
    life = Life()
    life.apply("j")
    result = life.set(setter)
    assert isinstance(result, results.SwitchIsSet)
    for role in (AGENT, OPERATOR, ADMIN):
        if role >= (setter or OPERATOR):
            continue
        for refused in (life.clear(result.switch, role), life.set(role, SwitchMode.KILL, expires_after_ms=1_000)):
            assert isinstance(refused, results.Rejected) and refused.reason is Reason.SWITCH_PROTECTED
            assert dict(refused.facts)["needs"] == (setter or OPERATOR).name.lower()
    # A job of the same name is stopped as well.
    assert isinstance(
        life.do(c.DeleteJob(tenant="t", name="j", actor="ann", reason="to begin again"), AGENT), results.JobDeleted
    )
    life.apply("j", by=AGENT)
    assert life.machine.effective_switch("t", "j") is not None
    assert isinstance(life.clear(result.switch, setter or OPERATOR), results.Done)


def test_agent_can_clear_only_its_own_switch() -> None:
    life = Life()
    life.apply("j")
    pause = c.SetSwitch(mode=SwitchMode.PAUSE, actor="ann", reason="cost", tenant="t", job="j")
    result = life.do(pause, AGENT, "one")
    assert isinstance(result, results.SwitchIsSet)
    clear = c.ClearSwitch(tenant="t", switch=result.switch, actor="ann", reason="over")
    refused = life.do(clear, AGENT, "other")
    assert isinstance(refused, results.Rejected) and dict(refused.facts)["needs"] == "operator"
    assert isinstance(life.do(clear, AGENT, "one"), results.Done)
    result = life.do(pause, ADMIN, "one")
    assert isinstance(result, results.SwitchIsSet)
    refused = life.do(replace(clear, switch=result.switch), OPERATOR, "one")  # who has less now has not set it
    assert isinstance(refused, results.Rejected) and dict(refused.facts)["needs"] == "admin"


# ---- the record ------------------------------------------------------------------------------------------------------


def test_audit_entry_records_the_caller() -> None:
    life = Life()
    life.apply("a", "b", by=OPERATOR)
    life.apply("a", "b", by=OPERATOR)  # as they are
    life.apply("a", "b", "c", by=OPERATOR)
    life.do(c.DeleteJob(tenant="t", name="a", actor="ann", reason="old"), AGENT, "bot")
    life.do(c.DeleteJob(tenant="t", name="a", actor="ann", reason="old"), AGENT, "bot")
    life.apply("d")  # nobody says who it was
    refused, deleted, applied, first = life.changes()
    assert (first.objects, applied.objects) == (("a", "b"), ("c",))
    assert (deleted.identity, deleted.role, deleted.note, deleted.reason) == ("bot", AGENT, "ann", "old")
    assert (deleted.call, deleted.tenant, deleted.objects, deleted.refusal) == ("DeleteJob", "t", ("thing",), "")
    assert refused.refusal == "JOB_NOT_FOUND"
    assert [row.number for row in life.machine.audit_entries()][:2] == [refused.number, deleted.number]
    assert [row.number for row in life.machine.audit_entries(deleted.number)] == [applied.number, first.number]


def test_internal_retry_is_audited_once() -> None:
    life = Life()
    job = c.JobDefinition(tenant="t", name="j", spec=SPEC)
    life.do(c.ApplyJobs(jobs=(job,), actor="ann", reason="new"), OPERATOR)
    delete = c.DeleteJob(tenant="t", name="j", actor="ann", reason="old")
    behind = life.do(delete, OPERATOR)
    assert isinstance(behind, results.Rejected) and behind.reason is Reason.JOB_BEHIND
    life.settle()
    life.do(delete, OPERATOR)
    assert [row.call for row in life.changes()] == ["DeleteJob", "ApplyJobs"]


def test_audit_flood_does_not_evict_entries_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "PEOPLE_PARTITION_MAX", 20)
    monkeypatch.setattr(audit, "DEFINITIONS_PARTITION_MAX", 5)
    life = Life()
    life.apply("x", by=OPERATOR)
    life.apply("x", tenant="u", by=AGENT)
    for number in range(30):
        life.apply(*(f"j{each}" for each in range(3)), by=AGENT, description=str(number))
    kept = life.changes()
    assert [row.tenant for row in kept if row.role is OPERATOR] == ["t"]
    assert [row.tenant for row in kept if row.role is AGENT] == ["t", "u"]
    for number in range(30):
        life.apply("x", by=OPERATOR, description=str(number))
    kept = life.changes()
    assert len(kept) == 22 and kept[0].number == 62


def test_full_audit_log_evicts_from_largest_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "ALL_PARTITIONS_MAX", 20)
    life = Life()
    life.apply("x", tenant="quiet", by=OPERATOR)
    for number in range(15):
        life.apply("x", by=AGENT, description=str(number))
    for number in range(10):
        life.apply("x", tenant=f"t{number}", by=AGENT)
    kept = [row.tenant for row in life.changes()]
    assert len(kept) == 20 and kept.count("t") == 9 and kept[-1] == "quiet"
    check_derived(life.machine)


# ---- tokens ----------------------------------------------------------------------------------------------------------


def make(name: str, **fields: Any) -> c.CreateToken:
    given = {"tenant": "t", "digest": name.encode(), "role": Role.VIEWER, "expires_after_ms": 1_000, **fields}
    return c.CreateToken(name=name, actor="ann", reason="dashboard", **given)


def test_a_token_is_valid_until_it_expires_or_is_revoked() -> None:
    life = Life()
    assert isinstance(life.do(make("a"), OPERATOR), results.Done)
    row = life.machine.token(b"a", TODAY_MS)
    assert row is not None and (row.role, row.tenant, row.made_by) == (Role.VIEWER, "t", "operator")
    assert life.machine.token(b"a", row.expires_wall_ms) is None
    for again in (make("a", digest=b"b"), make("b", digest=b"a")):
        refused = life.do(again)
        assert isinstance(refused, results.Rejected) and refused.reason is Reason.TOKEN_EXISTS
    revoke = c.RevokeToken(tenant="t", name="a", actor="ann", reason="lost")
    assert life.do(revoke, OPERATOR) == results.TokenRevoked(token_id=row.id)
    assert life.machine.token(b"a", TODAY_MS) is None
    assert isinstance(life.do(revoke), results.Rejected)
    assert [row.call for row in life.changes()] == ["RevokeToken", "CreateToken"]


def test_expired_tokens_free_capacity() -> None:
    life = Life()
    for number in range(TOKENS_MAX):
        assert isinstance(life.do(make(f"t{number}", expires_after_ms=10_000)), results.Done)
    refused = life.do(make("one more"))
    assert isinstance(refused, results.Rejected) and refused.reason is Reason.TOKENS_FULL
    life.now_ms += 10_000
    assert isinstance(life.do(make("one more")), results.Done)
    assert [row.name for row in life.machine.tokens()] == ["one more"]
    check_derived(life.machine)


def test_entry_larger_than_audit_log_replaces_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.core.extensions.access.audit.ALL_PARTITIONS_MAX", 0)
    life = Life()
    life.do(make("one"), OPERATOR)
    revoke(life, "one")
    assert [row.call for row in life.changes()] == ["RevokeToken"]


def create_chain(life: Life, *names: str, creator: str = "") -> None:
    for name in names:
        assert isinstance(life.do(make(name, creator=creator.encode())), results.Done)
        creator = name


def revoke(life: Life, name: str, **fields: Any) -> Any:
    result = life.do(c.RevokeToken(tenant="t", name=name, actor="ann", reason="leak", **fields), OPERATOR)
    check_derived(life.machine)
    return result


def token_names(life: Life) -> list[str]:
    return [row.name for row in life.machine.tokens()]


def test_cascading_revoke_reaches_descendants_of_removed_tokens() -> None:
    life = Life()
    create_chain(life, "root", "a", "b", "c", "d")
    create_chain(life, "sibling", creator="root")
    revoke(life, "b")
    assert revoke(life, "a", cascade=True).descendants == (("t", "c"), ("t", "d"))
    assert token_names(life) == ["root", "sibling"]
    assert life.changes()[0].detail == "descendants revoked: 2"
    late = life.do(make("late", creator=b"d"))
    assert isinstance(late, results.Rejected) and late.reason is Reason.TOKEN_CREATOR_INVALID


def test_cascading_revoke_distinguishes_tokens_with_same_name() -> None:
    life = Life()
    ids = []
    for child in ("first", "second", "third"):
        create_chain(life, "ci", child)
        ids.append(revoke(life, "ci").token_id)
    assert revoke(life, "ci", cascade=True).reason is Reason.TOKEN_AMBIGUOUS
    create_chain(life, "ci", "fourth")
    assert revoke(life, "ci", cascade=True, token_id=ids[1]).descendants == (("t", "second"),)
    assert revoke(life, "ci", cascade=True).descendants == (("t", "fourth"),)
    assert token_names(life) == ["first", "third"]


@pytest.mark.parametrize("start", ["root", "t0"])
def test_token_cannot_escape_cascading_revoke_by_self_renewal(start: str) -> None:
    life = Life()
    life.do(make("root", expires_after_ms=1_000_000))
    for number in range(3 * ENDED_MAX):
        create_chain(life, f"t{number}", creator=f"t{number - 1}" if number else "root")
        life.now_ms += 600
    assert max(len(row.ended) for row in life.machine.tokens()) == ENDED_MAX
    revoke(life, start, cascade=True)
    assert token_names(life) == ([] if start == "root" else ["root"])


@pytest.mark.parametrize("level", [2, 3])
def test_tenant_at_token_quota_does_not_block_others_from_level_3(level: int) -> None:
    life = Life(level)
    for number in range(TOKENS_MAX):
        assert isinstance(life.do(make(f"t{number}", expires_after_ms=10_000)), results.Done)
    created = [isinstance(life.do(make(f"of {each}", tenant=each)), results.Done) for each in ("t", "u", "")]
    assert created == [False, level == 3, level == 3]
    assert isinstance(revoke(life, "t0"), results.Done) == (level == 2)
