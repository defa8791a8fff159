"""The watch service, which streams committed events to clients."""

from __future__ import annotations

from functools import lru_cache

from tenure.v1 import watch_pb2

from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.field_bounds import KEY_BYTES_MAX
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Caller, allows_empty_tenant
from sidecar.services.calls.errors import ApiError, Problem, problem
from sidecar.services.calls.handlers import Writer
from sidecar.services.calls.notices import FLEET
from sidecar.services.calls.stream_quotas import StreamsFullError
from sidecar.services.machine_resource import MachineResource
from sidecar.services.streams.watch_hub import (
    CompactedError,
    FutureRevisionError,
    SlowWatcherError,
    UnconfirmedRevisionError,
    WatchError,
    WatchFilter,
)

_KIND_NAMES = {int(number): name for name, number in watch_pb2.EventKind.items() if number}


class Watches(MachineResource):
    @allows_empty_tenant
    async def watch(self, request: watch_pb2.WatchRequest, caller: Caller, writer: Writer) -> None:
        wanted = WatchFilter(
            tenants=frozenset((FLEET, *caller.tenants)),  # fleet events concern every tenant
            kinds=frozenset(Kind(check.choice(value, "kinds", _KIND_NAMES)) for value in request.kinds),
            subject_prefix=check.text(request.subject_prefix, "subject_prefix", KEY_BYTES_MAX),
            hides_keys=caller.is_viewer,
        )
        first = check.number(request.from_revision, "from_revision", 0, check.TOKEN_MAX)
        try:
            async for delivery in self._runtime.hub.watch(first, wanted, on_cut=writer.time_out_write):
                events = [_event_message(event) for event in delivery.events]
                response = watch_pb2.WatchResponse(events=events, revision=delivery.revision)
                await writer.write(response, delivery.revision + 1)  # the revision at which a slow reader resumes
        except StreamsFullError as error:
            raise problem(Problem.WATCHERS_FULL, str(error), limit=error.limit) from None
        except WatchError as error:
            raise _convert_watch_error(error, first) from None
        # The deliveries end only when the hub is closed.
        raise problem(Problem.STREAM_ENDED, "this sidecar is stopping")


@lru_cache(maxsize=2_048)  # Most watchers send the same recent events, and building them is most of their cost.
def _event_message(row: Event) -> watch_pb2.Event:
    return watch_pb2.Event(
        revision=row.revision,
        kind=watch_pb2.EventKind.ValueType(row.kind),
        tenant=row.tenant,
        subject=row.subject,
        session_id=row.session,
        token=row.token,
        attempt=row.attempt,
        cause=row.cause,
        actor=row.actor,
        identity=row.identity,
        reason=row.reason,
        cluster_ms=row.cluster_ms,
        wall_ms=row.wall_ms,
        due_wall_ms=row.due_ms,
        sequence=row.sequence,
        run_id=row.run,
        count=row.count,
    )


def _convert_watch_error(error: WatchError, from_revision: int) -> ApiError:
    message = str(error)
    if isinstance(error, CompactedError):
        first = error.first_revision
        return problem(Problem.REVISION_COMPACTED, message, from_revision=from_revision, first_revision=first)
    if isinstance(error, SlowWatcherError):
        return problem(Problem.SLOW_READER, message, resume_revision=error.resume_revision)
    if isinstance(error, FutureRevisionError):
        return problem(Problem.REVISION_FUTURE, message, from_revision=from_revision, revision=error.revision)
    if isinstance(error, UnconfirmedRevisionError):
        cause = error.failed
        delay_ms = cause.retry_delay_ms
        return problem(Problem.READ_NOT_CONFIRMED, message, retry_delay_ms=delay_ms, cause=cause.failure.name)
    raise AssertionError(f"no status for {error!r}")
