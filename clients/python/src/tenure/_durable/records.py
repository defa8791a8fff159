"""The records that a run begins or frees outside the protocol of an effect."""

from __future__ import annotations

import functools
import shlex
from contextlib import suppress

from tenure._base import errors
from tenure._base.runtime.drivers import Driver
from tenure._durable import decisions
from tenure._durable.calls import Call
from tenure._durable.decisions import Action
from tenure._durable.facts import Question
from tenure._durable.state import RunState
from tenure._session.connection.session import FAIL, GET_RECORD
from tenure._session.records.late_outcomes import report_late, send_in_any_session
from tenure._session.records.records import Admission, begin_record
from tenure.v1 import dedup_pb2


async def hold_path(
    run: RunState, driver: Driver, about: Call, why: str, question: Question = Question.PATH, tags: str = ""
) -> errors.RecordUnknown:
    """Hold the occurrence until a person has answered the question. Return the error for the handler."""
    is_first = run.path.claim_hold(why)
    run.stop_effects(why)
    if is_first:
        key = run.key(f"{question}-{run.token}")
        placement = dedup_pb2.Placement(decorated=True, stands_for=about.key, whole_path=True, arguments=tags)
        admission = Admission(key, placement, why)
        begin = functools.partial(begin_record, run.connection, key, name=about.name, detail=about.detail)
        await driver.io(run.connection.io_thread, lambda: begin(admission=admission))
    job = shlex.quote(f"{run.message.tenant}/{run.job}")
    message = f"{why}. `tenure job held {job}` shows how to settle that"
    return run.reject(errors.RecordUnknown(message, reason="RECORD_UNKNOWN"))


async def check_inputs(
    run: RunState, driver: Driver, call: Call, other: list[str], *, can_run_again: bool = False
) -> str:
    """Hold the occurrence for the inputs in ``other``. Return why the call has to run again instead, or ""."""
    if not other or run.excuse(call, other, "rerun" if can_run_again else "hold"):
        return ""
    assert call.inputs is not None
    advise = call.inputs.advise_other
    decision = decisions.decide_inputs(run.facts, call, other, can_run_again=can_run_again, advise=advise)
    if decision.action is Action.HOLD:
        tags = ".".join(map(run.facts.tag_of, decision.inputs))
        raise await hold_path(run, driver, call, decision.why, Question.INPUTS, tags)
    return decision.why


async def hold_try(run: RunState, record: dedup_pb2.Record, why: str) -> None:
    """Put an abandoned try in doubt, by beginning its record with a hold. The cluster then holds the occurrence."""
    admission = Admission(record.key, record.placement, why)
    with suppress(errors.RecordInProgress):  # Another occurrence has taken the effect over.
        await begin_record(run.connection, record.key, name=record.name, detail=record.detail, admission=admission)


def report_never_started(run: RunState, key: str) -> None:
    """Free a record that the cluster may have begun for a run, although its response has never arrived."""

    async def send() -> None:
        with suppress(errors.NotFound):
            found = await send_in_any_session(run.connection, GET_RECORD, dedup_pb2.GetRecordRequest(key=key))
            is_of_this_run = found.record.run_token == run.token
            # Another call of this run may have begun the record's try, and really have started the effect.
            is_known_try = found.record.attempt == run.last_tries.get(key)
            if is_of_this_run and not is_known_try:
                request = dedup_pb2.FailRecordRequest(key=key, retryable=True, lost_session_id=run.session.id)
                request.error = "its agent lost the session before the effect started"
                await send_in_any_session(run.connection, FAIL, request)

    report_late(run.connection, key, send())
