"""Withholds metered requests while their model backs off (providers/outages.py), together with the other replicas.

Replicas share a pause as a hold on a shared limit that is named after the model. Only a replica that has itself seen a
failure asks for that limit, so a healthy model costs no call to the cluster.

A withheld request gets a 503 and no error of Tenure, so that a fallback to another model still works.

A *probe* is the one request that is sent after a pause, to test whether the model answers again.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from typing import Any

from tenure._base import errors
from tenure._base.runtime.drivers import Driver
from tenure._durable.state import RunState
from tenure._jobs.library_errors.provider_errors import LEFT_LIMIT, RETRY_WITHHELD, WITHHELD
from tenure._models.metering.limits import limit_of, try_hold
from tenure._models.providers.body_errors import BodyError
from tenure._models.providers.outages import RunRequests, model_of
from tenure._session.connection import causes

REASON = "requests to this model time out or get gateway errors"


class Try:
    """One try of a metered request. Only its first outcome counts."""

    def __init__(self, run: RunState, url: str, model: str, content: bytes) -> None:
        self._run = run
        self._requests = run.account.notes(RunRequests)
        self._limit = limit_of(run.connection, limit_name(url, model))
        self._model = model_of(run.connection, self._limit.name)
        self._request = hash((run.message.idempotency_key, url, content))
        self._model_answers_before = self._model.answers
        self._run_answers_before = self._requests.answers
        self._requests.body_errors.pop(self._request, None)
        self._earlier_errors = list(self._requests.body_errors.values())
        # The backoffs that this try probes. None if it is withheld, or has had its outcome.
        self._probed = self._model.admit(self._request, run.session.clock())

    async def is_admitted(self, driver: Driver) -> bool:
        """Return whether the request may be sent, given this replica's backoff and those of the others."""
        if self._probed is None:  # This replica's own backoff withholds the request.
            return False
        if not self._model.follows_replicas(self._request):
            return True
        # A replica that pauses holds the model's shared limit, so taking from that limit shows whether any does.
        try:
            await driver.io(self._run.connection.io_thread, lambda: self._limit.take(wait=0))
        except errors.TenureError as error:
            # Without an answer from the cluster, this replica's own backoff still applies.
            is_paused_by_other_replica = error.reason == "LIMIT_REACHED"
            if is_paused_by_other_replica:
                self.skip()
                self._model.join_backoff(self._request, self._run.session.clock())
                return False
        self._run.raise_if_cancelled()
        return True

    def withheld_response(self, library: Any) -> Any:
        """Return the 503 that stands in for a request that was not sent. ``library`` is httpx or httpx2."""
        code = RETRY_WITHHELD if self._requests.failed else WITHHELD
        message = f"Tenure has not sent this request, because {REASON}. It tries again after a pause ({code})"
        return library.Response(
            503,
            headers={"retry-after": "1", "x-should-retry": "false", "x-tenure-backoff": code},
            json={"error": {"message": message}},
            extensions={LEFT_LIMIT: True},
        )

    def skip(self) -> None:
        """End a try that has cost nothing, so that the next request can probe in its place."""
        for backoff in self._probed or ():
            backoff.until = 0.0  # Cancel the pause that began when this try was admitted.
        self._probed = None

    def succeed(self) -> None:
        if self._probed is not None:
            self._probed = None
            self._requests.answers += 1
            self._requests.failed.pop(self._request, None)
            self._model.note_answer(self._request)
            for each in self._earlier_errors:
                each.is_overtaken = True

    def note_body_error(self, error: BodyError) -> None:
        """Remember an error inside a 200. A known kind ends the try, as the status of the same meaning would."""
        self._requests.body_errors[self._request] = error
        if error.kind == "temporary":
            self.fail(is_free=False)
        elif error.kind == "rejection":
            self.skip()

    def cancel(self) -> None:
        """End a cancelled try. It counts as a failure if the caller's timeout may have cancelled it."""
        may_be_timeout = self._run.active.interrupt_cause in (None, causes.TIMEOUT)
        # A handler that races several requests cancels the others once one has answered.
        has_other_answer = self._requests.answers != self._run_answers_before
        if may_be_timeout and not has_other_answer:
            self.fail(is_free=False)
        self.skip()

    def fail(self, *, is_free: bool) -> None:
        """Count a failure. If it may have been billed, it can start a pause, which other replicas then share."""
        if self._probed is None:  # The try was withheld, or already has an outcome.
            return
        is_at_fault = self._model.note_failure(self._request, self._run.run_id)
        self._requests.failed[self._request] = is_at_fault
        if is_free:
            self.skip()
            return
        self._probed = None
        pause_s = self._model.note_unconfirmed(self._request, self._model_answers_before, self._run.session.clock())
        if pause_s:
            with suppress(errors.ClientClosed):
                self._run.connection.io_thread.post(self._share_pause, pause_s)

    def _share_pause(self, pause_s: float) -> None:
        """Hold the model's shared limit, so that other replicas pause too. Runs on the I/O thread."""
        if not self._run.connection.closed:
            self._run.connection.spawn(try_hold(self._limit, pause_s, REASON))


def limit_name(url: str, model: str) -> str:
    """Return the name that both clients give to the limit of a model at an endpoint."""
    digest = hashlib.sha256(f"{url.rstrip('/')} {model}".encode(errors="replace")).hexdigest()
    return f"outage-{re.sub(r'[^A-Za-z0-9.]+', '-', model)[:40]}-{digest[:8]}"
