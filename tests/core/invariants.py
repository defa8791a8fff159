"""The invariants that the groups of fields of ``Occurrence`` state, in the same order."""

from __future__ import annotations

from sidecar.core.jobs.occurrence_rows import ENDED, TIMELINE_MAX, WAITING, Occurrence, OccurrenceState, Origin, row_key
from sidecar.core.machine import Machine


def check_occurrences(machine: Machine) -> None:
    for key, row in machine._occurrences.table.items():
        assert key == row_key(row), row
        check_identity(row)
        check_request(row)
        check_state(row, machine)
        check_waiting(row)
        check_attempts(row)
        check_streaks(row)
        check_inputs(row)
        check_outcome(row)
        check_costs(row)
        check_repeats(row)
        check_older_clients(row)


def check_identity(row: Occurrence) -> None:
    assert bool(row.sequence) == (row.origin in (Origin.TRIGGER, Origin.BACKFILL)), row
    assert row.first_due_ms <= row.due_ms, row
    if row.count != 1:
        assert row.state is OccurrenceState.MISSED, row


def check_request(row: Occurrence) -> None:
    if row.despite_pause or row.traceparent or row.key_words or row.group:
        assert row.origin is Origin.TRIGGER, row
    if row.triggered_by or row.by_operator:
        assert row.sequence, row
    if row.one_shot:
        assert not row.sequence, row


def check_state(row: Occurrence, machine: Machine) -> None:
    assert bool(row.run) == (row.state is OccurrenceState.RUNNING), row
    if row.run:
        run = machine.run(row.run)
        assert run is not None, row
        assert row_key(run) == row_key(row), row
        assert run.attempt == row.attempt, row
    assert len(row.steps) <= TIMELINE_MAX, row


def check_waiting(row: Occurrence) -> None:
    if row.parked:
        assert row.state is OccurrenceState.PENDING, row
    if row.behind:
        assert row.group and row.state in WAITING, row
    if row.wait is not None:
        assert row.waited, row
    if row.waited:
        assert row.state in WAITING, row
    if row.shortage:
        assert row.state is OccurrenceState.RETRYING, row
    if row.woken:
        assert row.attempt, row


def check_attempts(row: Occurrence) -> None:
    assert row.attempts_counted >= 0, row
    if row.attempts_before_retry:
        assert row.retries, row


def check_streaks(row: Occurrence) -> None:
    assert 0 <= row.disturbed_in_a_row <= row.disturbed, row
    assert 0 <= row.deferrals_in_a_row <= row.postponed, row
    assert 0 <= row.restarts_in_a_row <= row.restarts, row


def check_inputs(row: Occurrence) -> None:
    has_known_outcome = row.state in ENDED and row.state is not OccurrenceState.UNKNOWN
    if row.resumable:
        assert has_known_outcome, row
    elif has_known_outcome:
        assert row.payload is None, row
        assert not row.checkpoint, row
    if row.kept_payload is not None:
        assert row.asked, row
        assert row.payload is None, row
        assert not has_known_outcome, row
    if row.resumable and row.state is OccurrenceState.SUCCEEDED:
        assert row.succeeded_token, row


def check_outcome(row: Occurrence) -> None:
    if row.state in ENDED:
        assert row.expires_ms > row.ended_ms, row
    else:
        assert row.ended_ms == row.ended_wall_ms == row.expires_ms == 0, row
    if row.held:
        stops_group = row.group and row.state in ENDED and row.state is not OccurrenceState.SUCCEEDED
        assert row.state is OccurrenceState.UNKNOWN or stops_group, row
    if row.surplus:
        assert row.origin is Origin.TRIGGER and row.state in ENDED and not row.held, row
        assert not row.has_undone_payload, row
    if row.cancelled_for:
        assert row.held, row


def check_costs(row: Occurrence) -> None:
    if row.needed or row.may_exceed:
        assert row.state is not OccurrenceState.RUNNING, row
    if row.cost or row.lost_allowance:
        assert row.attempt, row


def check_repeats(row: Occurrence) -> None:
    for first_ms, last_ms in row.forgotten:
        assert row.first_due_ms <= first_ms <= last_ms <= row.due_ms, row
        assert row.origin is not Origin.TRIGGER, row


def check_older_clients(row: Occurrence) -> None:
    if row.needs_newer_client:
        assert row.state in WAITING, row
