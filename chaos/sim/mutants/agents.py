"""Mutants of agents and of the Python client."""

from __future__ import annotations

from tenure._base import clock
from tenure._base.clock import Validity
from tenure._jobs.leftovers import Leftovers
from tenure._jobs.worker import Worker as Client
from tenure._session.connection.connection import Connection
from tenure._session.connection.switch_cache import Switches
from tenure._session.leases.state import LeaseState

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.jobs.runs import ends

# ---- agents ----------------------------------------------------------------------------------------------------------


@register_mutant("jobs-agents", breaks="attempts")
def count_deployments() -> Patches:
    """Count an attempt against the job's limit although it ended only because its worker was stopped."""
    yield ends, "_count_disturbed", lambda row: row


@register_mutant("jobs-busy", breaks="attempts")
def count_not_now_as_a_failure() -> Patches:
    """Count a deferred attempt against the job's limit on attempts."""
    yield ends, "_count_deferral", lambda row: row


# ---- the client ------------------------------------------------------------------------------------------------------


@register_mutant("client", breaks="expired-early two-holders")
def count_a_lease_from_the_answer() -> Patches:
    """Make the client measure a lease's validity from when the response arrived, not from when it sent the request."""
    renewed = Validity.renewed
    yield Validity, "renewed", lambda self, sent_at, ttl_ms: renewed(self, clock.now(), ttl_ms)


@register_mutant("client", breaks="leak")
def keep_a_grant_that_nobody_wants() -> Patches:
    """Make the client keep a lease that is granted after the caller has cancelled the acquire."""
    yield LeaseState, "give_up", lambda self: None


@register_mutant("client", breaks="two-runs effect-twice")
def begin_runs_anew_after_a_reconnection() -> Patches:
    """Make the client start every run that a stream announces, even a run that its session has already started."""
    yield Client, "_on_assigned", lambda self, session, run: self._start_run(session, run) if run.job else None


@register_mutant("client-busy", breaks="run-lost")
def live_on_the_users_event_loop() -> Patches:
    """Run the client's keepalive timer through the user's event loop, so that a blocking handler stops renewals."""
    tick = Connection._tick

    def tick_after_the_user(self: Connection) -> None:
        for mailbox in self.io_thread._mailboxes.values():
            if mailbox.loop is not self.io_thread.loop:
                mailbox.post(self.io_thread.post, tick, self)
                return
        tick(self)

    yield Connection, "_tick", tick_after_the_user


@register_mutant("client-busy", breaks="effect-partial")
def take_the_end_of_a_handler_for_that_of_its_work() -> Patches:
    """Make the client report a run as finished while a task that its handler started is still running."""

    async def skip_waiting(self: Leftovers, is_lost: object) -> list[str]:
        return []

    yield Leftovers, "wait", skip_waiting


@register_mutant("client-cut-off", breaks="acted-after-kill")
def work_on_without_news() -> Patches:
    """Make the client keep working without recent updates about switches, until its session ends."""
    yield Switches, "stale_at", lambda self: float("inf")
