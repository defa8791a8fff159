"""Mutants of the rules for sick leaders and standbys, in the Python client and in the core."""

from __future__ import annotations

import asyncio
import math

import tenure
from tenure._election import leaders
from tenure._election.terms import Term
from tenure._session.connection.switch_cache import Switches
from tenure._session.leases.state import LeaseState
from tenure._session.serving.handler_calls import CallerContext, Handler, HandlerCall

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.coordination import election_causes, election_health, elections
from sidecar.core.coordination.commands import TermEnd
from sidecar.core.coordination.leases import Leases

# ---- leadership moves ------------------------------------------------------------------------------------------------


@register_mutant("sick-leaders", breaks="no-takeover")
def overlook_a_missed_heartbeat() -> Patches:
    """Never stop a leader that has missed its heartbeat."""
    yield Term, "_check_progress", lambda self: None


@register_mutant("sick-leaders", breaks="no-takeover")
def wait_forever_for_a_hung_leader() -> Patches:
    """Stop a leader that has missed its heartbeat, but keep its lease until it ends."""
    yield LeaseState, "take_from_holder", lambda self: None


@register_mutant("sick-leaders", breaks="no-takeover")
def keep_a_grant_that_cannot_start() -> Patches:
    """Let a standby with a blocked event loop keep the lease that it is granted."""
    yield Term, "_check_start", lambda self: None


# ---- but only where that is safe -------------------------------------------------------------------------------------


@register_mutant("sick-leaders", breaks="lease-taken")
def pass_on_a_lease_without_the_option() -> Patches:
    """Release the lease of a leader whose event loop is blocked, although it has no heartbeat timeout."""
    check = Term._check_progress

    def release_if_blocked(self: Term) -> None:
        check(self)
        if math.isinf(self._heartbeat_timeout_s) and self._mailbox.stall_detector.blocked_s > self._lease.session.ttl_s:
            self._lease.take_from_holder()

    yield Term, "_check_progress", release_if_blocked


@register_mutant("sick-leaders", breaks="lease-taken")
def leave_no_time_for_cleanup() -> Patches:
    """Release the lease at a missed heartbeat, and not a TTL later."""

    async def release(self: Term) -> None:
        self._lease.take_from_holder()

    yield Term, "_pass_on", release


@register_mutant("sick-leaders", breaks="late-leader")
def start_with_a_grant_that_passed_on() -> Patches:
    """Start a leader function when its blocked event loop resumes, although its grant has passed on."""
    may_begin = Term._may_begin
    yield Term, "_may_begin", lambda self: may_begin(self) or True
    # The client also cancels the task before its first step, which would hide the bug.
    cancel = HandlerCall.cancel
    yield HandlerCall, "cancel", lambda self: None if self.outcome.done() else cancel(self)


@register_mutant("sick-leaders", breaks="leads-twice")
def campaign_beside_a_hung_function() -> Patches:
    """Campaign again while the function of an earlier term is still running."""
    run = Term.run

    async def run_until_passed_on(self: Term, function: Handler, handle: object) -> None:
        term = asyncio.ensure_future(run(self, function, handle))
        while not term.done() and not self.has_passed_on:
            await asyncio.wait({term}, timeout=1)

    yield Term, "run", run_until_passed_on
    yield leaders.Leader, "is_running", False


@register_mutant("sick-leaders", breaks="led-while-paused")
def elect_during_a_pause() -> Patches:
    """Ignore the pause of an election, both in the client and in the cluster."""
    yield Switches, "strongest", lambda self, *_: None
    yield Leases, "_check_pause", lambda self, key: None


@register_mutant("sick-leaders", breaks="wrong-transfer")
def ignore_a_request_to_step_down() -> Patches:
    """Let a healthy leader work until the deadline of a graceful transfer."""
    yield leaders._Campaign, "_on_step_down", lambda self: None


# ---- the cluster names the cause -------------------------------------------------------------------------------------


@register_mutant("sick-leaders", breaks="sickness-unreported")
def hide_a_blocked_loop() -> Patches:
    """Report no stall for a leader whose event loop is blocked."""
    yield CallerContext, "is_blocked_for", lambda self, seconds: False


@register_mutant("sick-leaders", breaks="sickness-unreported")
def hide_an_ignored_stop() -> Patches:
    """Report no stall for a leader function that still runs long after its stop."""
    yield Term, "find_stall", lambda self: None


@register_mutant("sick-leaders", breaks="sickness-unreported")
def count_no_failed_terms() -> Patches:
    """Treat a term that ends with an error like one that ends in a deploy."""
    yield elections, "FAILURES", (TermEnd.STALLED, TermEnd.NOT_STARTED)


@register_mutant("sick-leaders", breaks="sickness-unreported")
def forget_an_election_with_its_candidates() -> Patches:
    """Forget an election as soon as its last candidate has left."""
    yield election_health, "forgotten_ms", lambda row: row.unused_since_ms
    yield election_health, "is_kept_for_owner", lambda row, level: False


@register_mutant("sick-leaders", breaks="sickness-unreported")
def name_no_replica() -> Patches:
    """Explain an election's problem without naming the replica."""
    for module in (election_causes, election_health):
        yield module, "describe_replica", lambda term, **_: "an agent"


# ---- and raises no false alarm ---------------------------------------------------------------------------------------


@register_mutant("sick-leaders", breaks="false-alarm")
def drop_heartbeats() -> Patches:
    """Ignore the heartbeats of a healthy leader."""
    yield tenure.Lease, "heartbeat", lambda self: None


@register_mutant("sick-leaders", breaks="false-alarm")
def count_a_return_as_a_failure() -> Patches:
    """Count the term of a function that does one round and returns as failed."""
    yield elections, "FAILURES", (*elections.FAILURES, TermEnd.RETURNED)
    yield elections, "SUCCESSES", (TermEnd.RELEASED,)


@register_mutant("sick-leaders", breaks="false-alarm")
def report_the_gap_of_a_deploy() -> Patches:
    """Report a missing leader at once, so that a deploy needs attention."""
    yield election_health, "NO_LEADER_MS", 0
