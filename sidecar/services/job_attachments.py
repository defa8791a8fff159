"""The runs, payloads and access tokens that jobs and extensions add to the session, lease and dedup services."""

from __future__ import annotations

from collections.abc import Callable

from tenure.v1 import session_pb2

from sidecar.core.commands import DeliverRun
from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.jobs import reasons
from sidecar.core.kernel.events import Event
from sidecar.core.kernel.results import Done
from sidecar.proposer import Outcome
from sidecar.services.attachments import Push
from sidecar.services.calls.caller import Access
from sidecar.services.calls.waiting import propose_until_decided
from sidecar.services.runtime import Runtime
from sidecar.services.sessions.run_feed import RunFeed, build_allowance_changed, build_run_interrupted
from sidecar.services.translate.job_views import Views
from sidecar.text.link_tokens import is_link_name


class JobAttachments:
    def __init__(self, runtime: Runtime) -> None:
        self._clock = runtime.clock
        self._proposer = runtime.proposer
        self._machine = runtime.proposer.machine
        self._views = Views(runtime)

    def find_access(self, digest: bytes) -> Access | None:
        token = self._machine.token(digest, self._clock.wall_ms())
        if token is None:
            return None
        return Access(f"token {token.name}", token.role, token.tenant, is_link_name(token.name))

    def find_payload(self, occurrence: ProgressKey) -> bytes | None:
        row = self._machine.occurrence_at_hand(*occurrence)
        return None if row is None else row.payload

    def key_salt(self, tenant: str) -> str:
        return self._machine.key_salt(tenant)

    def open_feed(self, session: str, push: Push, has_capacity: Callable[[], bool]) -> RunFeed:
        return RunFeed(self._machine, self._views, session, push, has_capacity, self._deliver)

    def _deliver(self, command: DeliverRun, then: Callable[[], None]) -> None:
        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Done):
                then()

        propose_until_decided(self._proposer, command, on_outcome)

    def is_lost_run(self, ended: Event) -> bool:
        # Every node asks this for every run, and an ordinary success has no reason to parse.
        return bool(ended.reason) and reasons.parse(ended.reason).unacknowledged

    def add_run_changes(self, renewal: session_pb2.RenewSessionResponse, session: str) -> None:
        for run in self._machine.session_runs(session):
            if run.undelivered:
                continue
            if run.interrupt_cause:
                renewal.interrupted_runs.append(build_run_interrupted(run, self._machine.stamp.cluster_ms))
            if run.change.version:
                renewal.changed_shares.append(build_allowance_changed(self._machine, run))
