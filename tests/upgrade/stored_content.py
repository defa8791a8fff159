"""Stores one of everything that a feature level supports, and later checks that this version can still use it."""

from __future__ import annotations

import hashlib
import time
from typing import Any

import grpc.aio
import pytest
from tenure.v1 import dedup_pb2, lease_pb2

from sidecar.core.kernel.levels import Feature
from tests.upgrade.stored_api import BY, HOUR_MS, TENANT, Api

DAY_MS = 24 * HOUR_MS
OTHER_TENANT = "acme"
ABOUT = {"owner": "team", "runbook_url": "https://runbooks.test/job"}
# Nothing is sent to these: their jobs never run, and no sidecar has the setting hooks_allowed.
HOOKS = {event: f"https://hooks.test/{event}" for event in ("on_failure", "on_missed", "on_recovery")}
QUOTAS = {"jobs": 12, "leases": 34}
VALID_SECRET = "tenure_valid"
REVOKED_SECRET = "tenure_revoked"


def name_effect(run: Any, name: str) -> str:
    """Return a key that links a record to the run's occurrence."""
    separator = "/" if "/" in run.idempotency_key or getattr(run, "slash_keys", True) else "-"
    return f"{run.idempotency_key}{separator}{name}"


class Content:
    """``define`` and then ``work`` fill a cluster. Nothing that they store changes by itself within an hour."""

    def __init__(self, level: int) -> None:
        self.level = level
        self.highest_token = 0
        self._session: dict[str, str] = {}
        self._leader: dict[str, Any] = {}
        self._checkpoints: dict[str, bytes] = {}
        self._running: Any = None

    def _since(self, feature: Feature, **fields: Any) -> dict[str, Any]:
        """Return the fields if the cluster has the feature."""
        return fields if self.level >= feature else {}

    def note_token(self, token: int) -> None:
        self.highest_token = max(self.highest_token, token)

    # ---- what operators store --------------------------------------------------------------------------------------

    async def define(self, api: Api) -> None:
        if self.level >= Feature.BUDGETS:
            await self._define_budget(api)
            await self._define_limit_and_tenant(api)
            await self._create_tokens(api)
        await self._define_nightly(api)
        await self._apply(api, "report", OTHER_TENANT)
        budget = self._since(Feature.BUDGETS, budget="models")
        await self._apply(api, "history", retry={"attempts_max": 1}, **budget)
        await self._apply(api, "running", **budget, **self._since(Feature.SHARED_LIMITS, limits=["provider"]))
        await self._apply(api, "retrying", retry={"attempts_max": 5, "initial_ms": HOUR_MS, "max_ms": HOUR_MS})
        await self._apply(
            api, "held", on_holder_loss="HOLDER_LOSS_POLICY_HOLD_FOR_PERSON", estimated_cost_micros=2_000, **budget
        )
        for name in ("queued", "paused", "drained", "killed", "deleted"):
            await self._apply(api, name)
        await api.call("DeleteJob", name="deleted", **BY)

    async def _apply(self, api: Api, name: str, tenant: str = TENANT, **options: Any) -> None:
        defaults = {"schedule": {"manual": {}}, "timeout_ms": DAY_MS, "starting_deadline_ms": DAY_MS}
        spec = ABOUT | defaults | {"delivery": "DELIVERY_AT_LEAST_ONCE"} | options
        await api.call("ApplyJobs", jobs=[{"tenant": tenant, "name": name, "spec": spec}], **BY)

    async def _define_nightly(self, api: Api) -> None:
        """Define a scheduled job with many options and three revisions."""
        start_ms = time.time_ns() // 1_000_000 + 30 * DAY_MS
        options = {
            "schedule": {"cron": "30 2 * * *", "zone": "Europe/Berlin", "start_wall_ms": start_ms},
            "misfire_policy": "MISFIRE_POLICY_ALL",
            "catch_up_max": 3,
            "overlap_policy": "OVERLAP_POLICY_BUFFER_ALL",
            "buffer_max": 7,
            "jitter_ms": 5_000,
            "priority": 4,
            "labels": {"team": "billing"},
            "selector": [{"key": "zone", "values": ["a", "b"]}],
            "payload": b"\x00\xff",
            "history_count": 17,
            **self._since(Feature.WEBHOOKS, **HOOKS),
            **self._since(Feature.JOB_POLICIES, pause_after_failures=3),
            **self._since(Feature.RUN_CAPS, max_cost_micros=900_000),
            **self._since(Feature.OPERATOR_RIGHTS, protected=True),
            **self._since(Feature.DISABLED_JOBS, enabled=False),
            **self._since(Feature.OPTIONAL_BACKOFF, replica_backoff=False),
        }
        for description in ("Größe", "second"):
            await self._apply(api, "nightly", description=description, **options)
        await api.call("RollbackJob", name="nightly", **BY)

    async def _define_budget(self, api: Api) -> None:
        # In this zone, no window of the budget ends during the test.
        zone = "UTC" if 1 <= time.gmtime().tm_hour < 23 else "Asia/Tokyo"
        for amount in (5_000_000, 9_000_000):
            caps = [
                {"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_MONTH", "amount": amount},
                {"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_DAY", "amount": amount},
            ]
            spec = {"caps": caps, "zone": zone, "default_estimate": {"usd_micros": 1_000, "tokens": 1_000}, **ABOUT}
            await api.call("SetBudget", name="models", spec=spec, **BY)
        await api.call("RaiseBudget", name="models", by={"usd_micros": 70_000}, for_ms=HOUR_MS, **BY)

    async def _define_limit_and_tenant(self, api: Api) -> None:
        await api.call("SetLimit", name="provider", bounds={"runs_at_once": 3}, **BY)
        await api.call("SetLimit", name="overloaded", bounds={"requests_per_minute": 60}, **BY)
        await api.call("HoldLimit", name="overloaded", for_ms=HOUR_MS, **BY)
        await api.call("SetTenantShares", tenant=OTHER_TENANT, shares=QUOTAS, **BY)
        await api.call("SetTenantHooks", tenant=OTHER_TENANT, hooks=HOOKS, **BY)

    async def _create_tokens(self, api: Api) -> None:
        for name, secret in (("valid", VALID_SECRET), ("revoked", REVOKED_SECRET)):
            digest = hashlib.sha256(secret.encode()).digest()
            await api.call(
                "CreateToken", name=name, role="ACCESS_ROLE_VIEWER", sha256=digest, expires_after_ms=DAY_MS, **BY
            )
        await api.call("RevokeToken", name="revoked", **BY)

    # ---- what agents store -----------------------------------------------------------------------------------------

    async def work(self, api: Api) -> None:
        self._session = await api.open_session()
        await self._finish_runs(api)
        await self._leave_runs_unfinished(api)
        await self._write_records(api)
        await self._take_leases(api)
        await self._set_switches(api)
        if self.level >= Feature.APPROVALS:
            await self._request_approvals(api)

    async def _start(self, api: Api, job: str, session: dict[str, str]) -> tuple[Any, dict[str, Any]]:
        await api.call("TriggerJob", name=job, payload=f"for {job}".encode(), **BY)
        return await self._claim(api, job, session)

    async def _claim(self, api: Api, job: str, session: dict[str, str]) -> tuple[Any, dict[str, Any]]:
        """Return a run, and the fields that name it in a request."""
        run = (await api.call("ClaimRun", jobs=[job], wait_ms=20_000, **session)).run
        assert run.job == job, f"no occurrence of {job} was ready to run"
        self.note_token(run.token)
        return run, {**session, "run_id": run.run_id, "token": run.token}

    async def _finish_runs(self, api: Api) -> None:
        def spent(amount: int) -> dict[str, Any]:
            return self._since(Feature.BUDGETS, spent={"usd_micros": amount, "tokens": amount})

        await self._apply(api, "scheduled", schedule={"once_wall_ms": time.time_ns() // 1_000_000 + 100})
        _, ids = await self._claim(api, "scheduled", self._session)
        await api.call("CompleteRun", result=b"on time", **ids)

        _, ids = await self._start(api, "history", self._session)
        await api.call("CompleteRun", result=b"done", **ids, **spent(11_000))
        _, ids = await self._start(api, "history", self._session)
        await api.call("FailRun", error="declined", **ids, **spent(12_000))
        if self.level >= Feature.TRIGGER_KEYS:
            await api.call("TriggerJobOnce", name="history", key="order-1", **BY)
            _, ids = await self._claim(api, "history", self._session)
            await api.call("CompleteRun", result=b"shipped", **ids, **spent(13_000))

    async def _leave_runs_unfinished(self, api: Api) -> None:
        self._running, ids = await self._start(api, "running", self._session)
        await self._make_progress(api, self._running, ids)

        run, ids = await self._start(api, "retrying", self._session)
        await self._make_progress(api, run, ids)
        await api.call("FailRun", error="try later", retryable=True, **ids)

        # The session ends during an effect, which is then in doubt.
        lost = await api.open_session()
        run, ids = await self._start(api, "held", lost)
        await self._make_progress(api, run, ids)
        await api.call("BeginRecord", key=name_effect(run, "charge"), owner_loss="OWNER_LOSS_POLICY_UNKNOWN", **lost)
        await api.call("CloseSession", **lost)

        await api.call("TriggerJob", name="queued", payload=b"for queued", **BY)

    async def _make_progress(self, api: Api, run: Any, ids: dict[str, Any]) -> None:
        """Store a checkpoint, a step and a completed effect."""
        await api.call("CheckpointRun", state=b"page 3", **ids)
        if self.level >= Feature.EFFECTS:
            await api.call("SaveStep", key="draft", name="draft", detail="for ann", result=b"Hello", **ids)
        effect = {"key": name_effect(run, "mail"), "session_id": ids["session_id"]}
        await api.call("BeginRecord", **effect, **self._since(Feature.EFFECTS, name="mail", detail="ann"))
        await api.call("CompleteRecord", attempt=1, result=b"sent", **effect)

    async def _write_records(self, api: Api) -> None:
        for key in ("completed", "failed", "retryable", "running"):
            await api.call("BeginRecord", key=key, fingerprint=key.encode(), retention_ms=DAY_MS, **self._session)
        await api.call("CompleteRecord", key="completed", attempt=1, result=bytes(range(256)), **self._session)
        await api.call("FailRecord", key="failed", attempt=1, error="no such card", **self._session)
        await api.call("FailRecord", key="retryable", attempt=1, error="busy", retryable=True, **self._session)

    async def _acquire(self, api: Api, name: str, session: dict[str, str], **options: Any) -> dict[str, Any]:
        """Return the fields that name the held lease in a request."""
        token = (await api.call("AcquireLease", name=name, **session, **options)).token
        self.note_token(token)
        return {"name": name, "token": token, **session}

    async def _take_leases(self, api: Api) -> None:
        other = await api.open_session()
        for session in (self._session, other):
            await self._acquire(api, "pool", session, capacity=3, metadata=f"of {session['session_id']}")

        await api.call("ReleaseLease", **await self._lead(api, "vacant", other))
        await api.call("ReleaseLease", **await self._lead(api, "poller", other))
        self._leader = await self._lead(api, "poller", self._session)

    async def _lead(self, api: Api, name: str, session: dict[str, str]) -> dict[str, Any]:
        election = self._since(Feature.ELECTIONS, election=ABOUT)
        lease = await self._acquire(api, name, session, metadata="host-1:80", **election)
        if self.level >= Feature.LEASE_CHECKPOINTS:
            self._checkpoints[name] = f"term {lease['token']}".encode()
            await api.call("CheckpointLease", state=self._checkpoints[name], sequence=1, **lease)
        return lease

    async def _set_switches(self, api: Api) -> None:
        async def set_switch(job: str, mode: str, **options: Any) -> str:
            switch = {"scope": "SWITCH_SCOPE_JOB", "job": job, "mode": f"SWITCH_MODE_{mode}"}
            return (await api.call("SetSwitch", **switch, **options, **BY)).switch.switch_id

        await api.call("ClearSwitch", switch_id=await set_switch("paused", "PAUSE"), **BY)
        await set_switch("paused", "PAUSE", expires_after_ms=DAY_MS)
        await set_switch("drained", "DRAIN")
        await api.call("TriggerJob", name="killed", **BY)
        await set_switch("killed", "KILL")
        await api.call("SetSwitch", scope="SWITCH_SCOPE_TENANT", tenant=OTHER_TENANT, mode="SWITCH_MODE_PAUSE", **BY)

    async def _request_approvals(self, api: Api) -> None:
        for job, decision in (("asking", ""), ("approved", "DECISION_APPROVE"), ("rejected", "DECISION_REJECT")):
            await self._apply(api, job, approval={"required": "APPROVAL_REQUIRED_ALWAYS", "within_ms": DAY_MS})
            await api.call("TriggerJob", name=job, **BY)
            [approval] = (await api.call("ListApprovals", job=job)).approvals
            if decision:
                await api.call("DecideApproval", approval_id=approval.approval_id, decision=decision, **BY)
        if self.level >= Feature.ACTION_APPROVALS:
            await self._apply(api, "refund")
            _, ids = await self._start(api, "refund", self._session)
            action = {"key": "a1", "function": "refund", "arguments": '{"cents": 500}'}
            await api.call("FailRun", error="needs approval", retryable=True, not_now=True, actions=[action], **ids)

    # ---- using it on this version ----------------------------------------------------------------------------------

    async def check_use(self, api: Api, *, is_restored: bool = False) -> None:
        """Check what no listing shows: secrets, counters and the values that only the next holder receives."""
        session = await api.open_session()
        highest_token = self.highest_token
        assert (await self._acquire(api, "new", session))["token"] > highest_token, "a fencing token went back"
        if self.level >= Feature.ACCESS_CONTROL:
            await self._check_tokens(api)
        await self._check_next_leader(api, session, is_restored=is_restored)
        await self._check_next_attempt(api, session, is_restored=is_restored)
        if self.level >= Feature.TRIGGER_KEYS:
            again = await api.call("TriggerJobOnce", name="history", key="order-1", **BY)
            assert again.repeated and again.occurrence.result == b"shipped", again
        if self.level >= Feature.APPROVALS and not is_restored:
            [approval] = (await api.call("ListApprovals", job="asking")).approvals
            await api.call("DecideApproval", approval_id=approval.approval_id, decision="DECISION_APPROVE", **BY)
            for job in ("asking", "approved"):
                await self._claim(api, job, session)

    async def _check_tokens(self, api: Api) -> None:
        assert (await api.call("ListJobs", secret=VALID_SECRET)).jobs
        with pytest.raises(grpc.aio.AioRpcError, match="PERMISSION_DENIED"):  # It is still only a viewer's.
            await api.call("TriggerJob", secret=VALID_SECRET, name="queued", **BY)
        with pytest.raises(grpc.aio.AioRpcError, match="UNAUTHENTICATED"):
            await api.call("ListJobs", secret=REVOKED_SECRET)

    async def _check_next_leader(self, api: Api, session: dict[str, str], *, is_restored: bool) -> None:
        checked = await api.call("CheckLease", name="poller", token=self._leader["token"])
        assert checked.state == (lease_pb2.TOKEN_STATE_STALE if is_restored else lease_pb2.TOKEN_STATE_CURRENT)
        if not is_restored:  # After a restore, the lease stays blocked until its old session would have expired.
            await api.call("ReleaseLease", **self._leader)
        for name in ("vacant",) if is_restored else ("vacant", "poller"):
            granted = await api.call("AcquireLease", name=name, election=ABOUT, **session)
            assert granted.token > self.highest_token, "a fencing token went back"
            assert granted.checkpoint.state == self._checkpoints.get(name, b""), granted

    async def _check_next_attempt(self, api: Api, session: dict[str, str], *, is_restored: bool) -> None:
        first = self._running
        if is_restored:
            await api.call(
                "RetryOccurrence", job=first.job, due_wall_ms=first.due_wall_ms, sequence=first.sequence, **BY
            )
        else:
            ids = {"run_id": first.run_id, "token": first.token, **self._session}
            await api.call("FailRun", error="once more", retryable=True, retry_after_ms=1, **ids)
        highest_token = self.highest_token
        run, _ = await self._claim(api, "running", session)
        assert run.token > highest_token, "a fencing token went back"
        assert run.idempotency_key == first.idempotency_key, run
        assert (run.payload, run.checkpoint) == (b"for running", b"page 3"), run
        if self.level >= Feature.EFFECTS:
            assert (await api.call("GetStep", run_id=run.run_id, key="draft")).result == b"Hello"
        begun = await api.call("BeginRecord", key=name_effect(run, "mail"), **session)
        assert (begun.outcome, begun.record.result) == (dedup_pb2.BEGIN_OUTCOME_COMPLETED, b"sent"), begun
