"""Mutants that let a late try take effect after a final answer. Each removes the fix of a real bug."""

from __future__ import annotations

from typing import Any

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.commands import RequestKey, TriggerJob
from sidecar.core.kernel.results import CAPACITY_REASONS, BeginOutcome, Reason, RecordBegun, Rejected
from sidecar.core.machine import Machine
from sidecar.proposer import Outcome
from sidecar.services.calls.resource import Resource
from sidecar.services.calls.waiting import derive_key
from sidecar.services.leases import AcquireCall
from sidecar.services.records import BeginCall

_register = register_mutant("final-answers", breaks="changed-after-final")


@_register
def acquire_again_after_a_rejection() -> Patches:
    """Propose a rejected acquire again under a derived key if the lease has become free."""
    on_outcome = AcquireCall._on_outcome

    def recheck(self: AcquireCall, outcome: Outcome) -> None:
        was_held = isinstance(outcome, Rejected) and outcome.reason is Reason.LEASE_HELD
        if was_held and self._proposer.machine.lease(self._command.tenant, self._command.name) is None:
            self._key = derive_key(self._key, 1)
            self._propose()
        else:
            on_outcome(self, outcome)

    yield AcquireCall, "_on_outcome", recheck


@_register
def begin_again_after_the_last_round() -> Patches:
    """Propose a begin again if the attempt that blocked it has ended, even after it has answered "in progress"."""
    on_result = BeginCall._on_result

    def recheck(self: BeginCall, result: RecordBegun) -> None:
        self._result = result
        if result.outcome is BeginOutcome.IN_PROGRESS and not self._is_running():
            self._next_round()
        else:
            on_result(self, result)

    yield BeginCall, "_on_result", recheck


@_register
def trigger_again_after_a_pause() -> Patches:
    """Propose a trigger under a derived key once its job is no longer paused."""
    propose = Resource._propose

    def recheck(self: Resource, command: Any, key: RequestKey, *others: Any) -> None:
        if isinstance(command, TriggerJob) and self._machine.effective_switch(command.tenant, command.name) is None:
            key = derive_key(key, 1)
        propose(self, command, key, *others)

    yield Resource, "_propose", recheck


@_register
def forget_rejections_at_capacity() -> Patches:
    """Do not cache a rejection by a limit or a quota, so that a late try runs the command again."""
    should_cache = Machine._should_cache

    def omit_capacity(self: Machine, command: Any, key: RequestKey, result: Any) -> bool:
        is_at_capacity = isinstance(result, Rejected) and result.reason in CAPACITY_REASONS
        return not is_at_capacity and should_cache(self, command, key, result)

    yield Machine, "_should_cache", omit_capacity
