"""Every call from the session, lease and dedup services to jobs and extensions. job_attachments.py implements them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tenure.v1 import job_pb2, session_pb2

from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.kernel.events import Event
from sidecar.services.calls.caller import Access

Push = Callable[[session_pb2.Push], None]


class Feed(Protocol):
    """The notifications about runs on one agent stream (sessions/run_feed.py)."""

    @property
    def overfull(self) -> bool: ...
    def list_attached_runs(self) -> list[job_pb2.Run]: ...
    def on_event(self, event: Event) -> None: ...
    def on_gap(self) -> None: ...
    def send(self) -> None: ...


class ServiceAttachments(Protocol):
    def find_access(self, digest: bytes) -> Access | None:
        """Return the rights of the valid access token with this hash."""

    def find_payload(self, occurrence: ProgressKey) -> bytes | None: ...

    def key_salt(self, tenant: str) -> str:
        """Return the secret with which a tenant's keys are hidden."""

    def open_feed(self, session: str, push: Push, has_capacity: Callable[[], bool]) -> Feed: ...

    def is_lost_run(self, ended: Event) -> bool:
        """Return whether a run has ended without a report from its holder."""

    def add_run_changes(self, renewal: session_pb2.RenewSessionResponse, session: str) -> None:
        """List the session's runs that must stop, or whose allowance has changed."""
