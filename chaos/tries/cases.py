"""The kinds of requests, each with a cause for which the cluster rejects it.

An instance serves one request, and has its own lease, key, job or limit. So only that request can have an effect there.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import replace
from typing import Any

import tenure
from tenure.v1 import dedup_pb2, job_pb2, lease_pb2, limit_pb2, session_pb2, switch_pb2, tenant_pb2

from chaos.tries.calls import Voters

SECOND_TENANT = "two"  # Its quota affects no other case.
_BY: dict[str, Any] = {"actor": "chaos", "reason": "part of a test of late tries"}
_TTL_MS = 3_600_000  # Nothing renews a session.
_SHORT_TTL_MS = 500
_DELAY_MS = 1_500  # of the causes that end by themselves
_TOKENS = 1_000


class Case(ABC):
    """An effect is named by a number: a fencing token, an attempt, an occurrence's sequence or a count."""

    def __init__(self, voters: Voters) -> None:
        self.voters = voters
        self._decide = voters.decide
        self.name = f"late-{voters.draw_id()}"
        self._session = ""
        self._other = ""
        self._switch = ""

    async def prepare(self) -> None:
        """Create what the request needs, and the cause of its rejection."""
        self._session = await self._open_session()
        self._other = await self._open_session()

    @abstractmethod
    def build_request(self, wait_ms: int) -> Any: ...

    @abstractmethod
    def read_effect(self, response: Any) -> int:
        """Return the effect that a response reports, or 0 if it reports that the request had none."""

    @abstractmethod
    async def end_cause(self) -> None: ...

    @abstractmethod
    async def list_effects(self) -> list[int]:
        """Read the request's effects from the cluster."""

    async def end_effect(self, effect: int) -> None:  # noqa: B027 - most effects cannot be ended
        """Make room for a second effect."""

    async def clean_up(self) -> None:
        for session in filter(None, (self._session, self._other)):
            await self._decide(session_pb2.CloseSessionRequest(session_id=session))

    def _build_session(self, agent: str, ttl_ms: int = _TTL_MS) -> session_pb2.OpenSessionRequest:
        return session_pb2.OpenSessionRequest(info=session_pb2.AgentInfo(agent=agent), ttl_ms=ttl_ms)

    async def _open_session(self, ttl_ms: int = _TTL_MS) -> str:
        return str((await self._decide(self._build_session("late-tries", ttl_ms))).session.session_id)

    async def _end_by_one_of(self, *requests: Any) -> None:
        """End an effect of the session with one of the requests, or by closing the session."""
        request = self.voters.rng.choice((*requests, session_pb2.CloseSessionRequest(session_id=self._session)))
        with suppress(tenure.Definite):  # The checker reports an effect that was already gone.
            await self._decide(request)
        if isinstance(request, session_pb2.CloseSessionRequest):
            self._session = ""

    def _build_switch(self, mode: switch_pb2.SwitchMode.ValueType) -> switch_pb2.SetSwitchRequest:
        return switch_pb2.SetSwitchRequest(scope=switch_pb2.SWITCH_SCOPE_JOB, job=self.name, mode=mode, **_BY)

    async def _set_switch(self, mode: switch_pb2.SwitchMode.ValueType = switch_pb2.SWITCH_MODE_PAUSE) -> None:
        self._switch = (await self._decide(self._build_switch(mode))).switch.switch_id

    async def _clear_switch(self, switch: str = "") -> None:
        await self._decide(switch_pb2.ClearSwitchRequest(switch_id=switch or self._switch, **_BY))


class _Acquire(Case):
    _token = 0  # of the other session

    def build_request(self, wait_ms: int) -> Any:
        return lease_pb2.AcquireLeaseRequest(name=self.name, session_id=self._session, wait_ms=wait_ms)

    def read_effect(self, response: Any) -> int:
        return int(response.token)

    async def list_effects(self) -> list[int]:
        lease = (await self._decide(lease_pb2.GetLeaseRequest(name=self.name))).lease
        return [holder.token for holder in lease.holders if holder.session_id == self._session]

    async def end_effect(self, effect: int) -> None:
        await self._end_by_one_of(lease_pb2.ReleaseLeaseRequest(name=self.name, session_id=self._session, token=effect))

    async def _let_other_hold(self, lock_delay_ms: int = 0) -> None:
        request = lease_pb2.AcquireLeaseRequest(name=self.name, session_id=self._other, lock_delay_ms=lock_delay_ms)
        self._token = (await self._decide(request)).token


class AcquireHeld(_Acquire):
    async def prepare(self) -> None:
        await super().prepare()
        await self._let_other_hold()

    async def end_cause(self) -> None:
        await self._decide(lease_pb2.ReleaseLeaseRequest(name=self.name, session_id=self._other, token=self._token))


class AcquireDelayed(_Acquire):
    async def prepare(self) -> None:
        self._session = await self._open_session()
        with suppress(tenure.SessionLost):  # After a fault, the request may meet no delay.
            self._other = await self._open_session(_SHORT_TTL_MS)
            await self._let_other_hold(_DELAY_MS)
        self._other = ""
        await asyncio.sleep(_SHORT_TTL_MS / 1_000)

    async def end_cause(self) -> None:
        await asyncio.sleep(_DELAY_MS / 1_000)


class AcquireKilled(_Acquire):
    async def prepare(self) -> None:
        await super().prepare()
        await self._let_other_hold()  # A switch needs a lease that exists.
        await self._set_switch(switch_pb2.SWITCH_MODE_KILL)
        await self._decide(session_pb2.CloseSessionRequest(session_id=self._other))
        self._other = ""

    async def end_cause(self) -> None:
        await self._clear_switch()


class BeginRunning(Case):
    async def prepare(self) -> None:
        await super().prepare()
        await self._decide(dedup_pb2.BeginRecordRequest(key=self.name, session_id=self._other))

    def build_request(self, wait_ms: int) -> Any:
        return dedup_pb2.BeginRecordRequest(key=self.name, session_id=self._session, wait_ms=wait_ms)

    def read_effect(self, response: Any) -> int:
        return int(response.record.attempt) if response.outcome == dedup_pb2.BEGIN_OUTCOME_NEW or response.yours else 0

    async def end_cause(self) -> None:
        attempt: dict[str, Any] = {"key": self.name, "attempt": 1}
        retryable = self.voters.rng.random() < 0.5
        await self._decide(dedup_pb2.FailRecordRequest(session_id=self._other, retryable=retryable, **attempt))
        if not retryable:
            await self._decide(dedup_pb2.ResolveRecordRequest(resolution=dedup_pb2.RESOLUTION_RETRY, **attempt, **_BY))

    async def list_effects(self) -> list[int]:
        record = (await self._decide(dedup_pb2.GetRecordRequest(key=self.name))).record
        return list(range(2, record.attempt + 1))

    async def end_effect(self, effect: int) -> None:
        attempt: dict[str, Any] = {"key": self.name, "attempt": effect}
        await self._end_by_one_of(
            dedup_pb2.FailRecordRequest(session_id=self._session, retryable=True, **attempt),
            dedup_pb2.CompleteRecordRequest(session_id=self._session, **attempt),
            dedup_pb2.ResolveRecordRequest(resolution=dedup_pb2.RESOLUTION_COMPLETED, **attempt, **_BY),
        )


class _JobCase(Case):
    async def clean_up(self) -> None:
        await super().clean_up()
        await self._decide(job_pb2.DeleteJobRequest(name=self.name, **_BY))

    async def _apply_job(self) -> None:
        schedule = job_pb2.Schedule(manual=job_pb2.ManualSchedule())
        spec = job_pb2.JobSpec(
            owner="chaos",
            runbook_url="https://example.com/runbook",
            schedule=schedule,
            overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW,
            concurrent_max=10,
        )
        job = job_pb2.JobDefinition(tenant=self.voters.tenant, name=self.name, spec=spec)
        await self._decide(job_pb2.ApplyJobsRequest(jobs=[job], **_BY))


class _Trigger(_JobCase):
    def build_request(self, wait_ms: int) -> Any:
        return job_pb2.TriggerJobRequest(name=self.name, **_BY)

    def read_effect(self, response: Any) -> int:
        return int(response.occurrence.sequence)

    async def list_effects(self) -> list[int]:
        with suppress(tenure.NotFound):
            found = await self._decide(job_pb2.ListOccurrencesRequest(job=self.name))
            return [each.sequence for each in found.occurrences]
        return []


class TriggerPaused(_Trigger):
    async def prepare(self) -> None:
        await self._apply_job()
        await self._set_switch()

    async def end_cause(self) -> None:
        await self._clear_switch()


class KeyedTriggerPaused(TriggerPaused):
    def build_request(self, wait_ms: int) -> Any:
        return job_pb2.TriggerJobOnceRequest(name=self.name, key="key", **_BY)


class TriggerUndefined(_Trigger):
    async def prepare(self) -> None:
        """Leave the job undefined."""

    async def end_cause(self) -> None:
        await self._apply_job()


class ClaimIdle(_JobCase):
    async def prepare(self) -> None:
        await super().prepare()
        await self._apply_job()

    def build_request(self, wait_ms: int) -> Any:
        return job_pb2.ClaimRunRequest(session_id=self._session, jobs=[self.name], wait_ms=wait_ms)

    def read_effect(self, response: Any) -> int:
        return int(response.run.token)

    async def end_cause(self) -> None:
        for _ in range(2):  # The second occurrence leaves room for a second effect.
            await self._decide(job_pb2.TriggerJobRequest(name=self.name, **_BY))

    async def list_effects(self) -> list[int]:
        return [run.token for run in (await self._decide(job_pb2.ListRunsRequest(job=self.name))).runs]

    async def end_effect(self, effect: int) -> None:
        await self._end_by_one_of(
            job_pb2.CompleteRunRequest(session_id=self._session, run_id=f"r{effect}", token=effect)
        )


class ClaimPaused(ClaimIdle):
    async def prepare(self) -> None:
        await super().prepare()
        await super().end_cause()
        await self._set_switch()

    async def end_cause(self) -> None:
        await self._clear_switch()


class TakeExhausted(Case):
    _taken = 0

    async def prepare(self) -> None:
        await self._set_limit(_TOKENS)
        await self._decide(limit_pb2.TakeFromLimitRequest(name=self.name, tokens=1))

    def build_request(self, wait_ms: int) -> Any:
        return limit_pb2.TakeFromLimitRequest(name=self.name, tokens=_TOKENS, wait_ms=wait_ms)

    def read_effect(self, response: Any) -> int:
        return 1

    async def end_cause(self) -> None:
        await self._set_limit(100 * _TOKENS)

    async def list_effects(self) -> list[int]:
        limits = (await self._decide(limit_pb2.ListLimitsRequest())).limits
        used = sum(each.used.tokens_per_minute for each in limits if each.name == self.name)
        self._taken = max(self._taken, used // _TOKENS)  # The cluster forgets usage after a minute.
        return list(range(1, self._taken + 1))

    async def end_effect(self, effect: int) -> None:
        await self._hold_limit()  # A sidecar queues a granted request again if the limit is on hold.

    async def clean_up(self) -> None:
        await self._set_limit(0)

    async def _hold_limit(self) -> None:
        await self._decide(limit_pb2.HoldLimitRequest(name=self.name, for_ms=_DELAY_MS, **_BY))

    async def _set_limit(self, tokens: int) -> None:
        bounds = limit_pb2.Bounds(tokens_per_minute=tokens)
        await self._decide(limit_pb2.SetLimitRequest(name=self.name, bounds=bounds, **_BY))


class TakeHeld(TakeExhausted):
    async def prepare(self) -> None:
        await self._set_limit(100 * _TOKENS)
        await self._hold_limit()

    async def end_cause(self) -> None:
        await asyncio.sleep(_DELAY_MS / 1_000)


class PauseKilled(_JobCase):
    async def prepare(self) -> None:
        await self._apply_job()
        await self._set_switch(switch_pb2.SWITCH_MODE_KILL)

    def build_request(self, wait_ms: int) -> Any:
        return self._build_switch(switch_pb2.SWITCH_MODE_PAUSE)

    def read_effect(self, response: Any) -> int:
        return int(response.switch.switch_id.removeprefix("k"))

    async def end_cause(self) -> None:
        await self._clear_switch()

    async def list_effects(self) -> list[int]:
        job = (await self._decide(job_pb2.GetJobRequest(name=self.name))).job
        return [int(job.switch_id.removeprefix("k"))] if job.switch_mode == switch_pb2.SWITCH_MODE_PAUSE else []

    async def end_effect(self, effect: int) -> None:
        await self._clear_switch(f"k{effect}")


class OpenFull(Case):
    """Requests of this case share the quota, so one may end the cause of another."""

    def __init__(self, voters: Voters) -> None:
        super().__init__(replace(voters, tenant=SECOND_TENANT))

    async def prepare(self) -> None:
        with suppress(tenure.Definite):  # Another request's session may fill the quota.
            self._other = await self._open_session()
        await self._set_quotas(sessions=1)

    def build_request(self, wait_ms: int) -> Any:
        return self._build_session(self.name)

    def read_effect(self, response: Any) -> int:
        return 1

    async def end_cause(self) -> None:
        await self._set_quotas()

    async def list_effects(self) -> list[int]:
        return list(range(1, len(await self._list_sessions()) + 1))

    async def clean_up(self) -> None:
        await super().clean_up()
        for session in await self._list_sessions():
            await self._decide(session_pb2.CloseSessionRequest(session_id=session))

    async def _list_sessions(self) -> list[str]:
        sessions = (await self._decide(session_pb2.ListSessionsRequest())).sessions
        return [each.session_id for each in sessions if each.info.agent == self.name]

    async def _set_quotas(self, **shares: int) -> None:
        await self._decide(tenant_pb2.SetTenantSharesRequest(shares=shares, **_BY))


CASES: dict[str, type[Case]] = {
    "acquire of a held lease": AcquireHeld,
    "begin of a running key": BeginRunning,
    "trigger of a paused job": TriggerPaused,
    "claim without a run": ClaimIdle,
    "take from an exhausted limit": TakeExhausted,
    "acquire of a killed lease": AcquireKilled,
    "keyed trigger of a paused job": KeyedTriggerPaused,
    "claim of a paused job": ClaimPaused,
    "pause of a killed job": PauseKilled,
    "open of a session over the quota": OpenFull,
    "acquire in a lock delay": AcquireDelayed,
    "take from a limit on hold": TakeHeld,
    "trigger of an undefined job": TriggerUndefined,
}
