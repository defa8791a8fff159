"""The stream state that a relay keeps for a failover, in orders of events that real processes cannot reproduce."""

from __future__ import annotations

import pytest
from tenure.v1.session_pb2 import ConnectRequest, ConnectResponse

from sidecar.relay.conversation import UNDO_TIMEOUT_MS, WAITS_RESENT_MAX, StreamState
from sidecar.services.calls import errors

LEASE = {"name": "a", "token": 1}
RUN = {"run_id": "r", "job": "j"}


def talking(*bodies, **attached):
    conversation = StreamState()
    conversation.record_attach(ConnectResponse(attached=attached), 0, failed_over=False)
    operations = [{"id": number, "timeout_ms": 5_000, **body} for number, body in enumerate(bodies, 1)]
    conversation.record_request(ConnectRequest(operations=operations), 0, 1)
    return conversation


def moved(conversation, **attached):
    """The kinds of pushes after the switches."""
    response = ConnectResponse(attached={"held_complete": True, **attached})
    conversation.record_attach(response, 0, failed_over=True)
    conversation.record_response(response)
    assert not response.HasField("attached") and response.pushes[0].HasField("switches")
    return [push.WhichOneof("kind") for push in response.pushes[1:]]


def answered(conversation, **outcome):
    response = ConnectResponse(results=[{"id": 1, **outcome}])
    conversation.record_response(response)
    return response


def error(reason):
    return errors.ApiError(reason, dict(errors.table())[reason], "no").on_stream()


def test_pending_operations_are_replayed_with_remaining_time():
    conversation = talking(*[{"acquire_lease": {"name": name}} for name in "abc"])
    answered(conversation, acquire_lease={"token": 1})
    conversation.record_request(ConnectRequest(cancelled_ids=[3, 9], acknowledged_id=1), 1, 1)
    again = [(*each.operations, [*each.cancelled_ids]) for each in conversation.replay_pending(2)]
    assert [(each.id, each.timeout_ms, ids) for each, ids in again] == [(2, 3_000, []), (3, UNDO_TIMEOUT_MS, [3])]


def test_failover_resends_few_waits_after_other_operations():
    waits = range(1, 1_001)
    conversation = talking(*[{"acquire_lease": {"name": f"{number}"}} for number in waits], {"release_lease": LEASE})
    conversation.record_response(ConnectResponse(pushes=[{"queued_id": number} for number in (*waits, 5_000)]))
    conversation.record_request(ConnectRequest(cancelled_ids=[1_000]), 1, 1)
    response = ConnectResponse(attached={"held": [{"name": "999", "token": 7}], "held_complete": True})
    conversation.record_attach(response, 0, failed_over=True)
    resent = [request.operations[0].id for request in conversation.replay_pending(2)]
    conversation.record_response(response)
    assert resent == [1_001, *waits[:WAITS_RESENT_MAX], 1_000]
    assert [result.id for result in response.results] == [*waits[WAITS_RESENT_MAX:-1]]
    assert {result.error.detail.reason for result in response.results} == {"OUTCOME_UNKNOWN"}
    assert [push.WhichOneof("kind") for push in response.pushes] == ["switches"]


@pytest.mark.parametrize(
    ("body", "repeated", "reason", "told"),
    [
        ("complete_record", True, "NO_LEADER", "OUTCOME_UNKNOWN"),
        ("complete_record", True, "REQUESTS_FULL", "OUTCOME_UNKNOWN"),
        ("complete_record", True, "SESSION_NOT_FOUND", "OUTCOME_UNKNOWN"),
        ("complete_record", True, "TOKEN_INVALID", "OUTCOME_UNKNOWN"),
        ("complete_record", True, "NOT_ALLOWED", "OUTCOME_UNKNOWN"),
        ("complete_record", True, "ATTEMPT_STALE", "ATTEMPT_STALE"),
        ("complete_record", False, "NO_LEADER", "NO_LEADER"),
        ("get_record", True, "NO_LEADER", "NO_LEADER"),
        ("set_budget", True, "NO_LEADER", "OUTCOME_UNKNOWN"),
        ("list_budgets", True, "NO_LEADER", "NO_LEADER"),
    ],
)
def test_operation_stays_indefinite_when_its_replay_is_rejected(body, repeated, reason, told):
    conversation = talking({body: {}})
    if repeated:
        list(conversation.replay_pending(1))
    assert answered(conversation, error=error(reason)).results[0].error.detail.reason == told


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        ({"held": [LEASE], "runs": [RUN]}, {"held": [LEASE], "runs": [RUN]}, []),
        ({"held": [LEASE], "runs": [RUN]}, {}, ["lease_lost", "run_lost"]),
        ({}, {"held": [LEASE], "runs": [RUN]}, ["granted", "run_assigned"]),
        ({"held": [LEASE]}, {"held": [LEASE | {"token": 2}]}, ["lease_lost", "granted"]),
        ({"held": [LEASE]}, {"held_complete": False}, []),
        ({"runs": [{"run_id": "r"}]}, {"runs": [RUN]}, ["run_assigned"]),
        ({"runs": [RUN]}, {"runs": [{"run_id": "r"}]}, []),
    ],
)
def test_failover_pushes_state_differences_once(before, after, told):
    conversation = talking(**before)
    assert moved(conversation, **after) == told
    assert moved(conversation, **after) == []


@pytest.mark.parametrize("last", [{"keep_alive_acks": [{"id": 2}]}, {"pushes": [{"run_interrupted": {"run_id": "r"}}]}])
def test_after_failover_new_run_waits_for_switch_state(last):
    conversation = talking()
    for number in (1, 2):
        conversation.record_request(ConnectRequest(keep_alive={"id": number}), 1, 1)
    assert moved(conversation, runs=[RUN]) == moved(conversation, runs=[RUN]) == []
    conversation.record_response(old := ConnectResponse(keep_alive_acks=[{"id": 1}]))
    conversation.record_request(ConnectRequest(keep_alive={"id": 3}), 1, 1)
    conversation.record_response(new := ConnectResponse(**last))
    assert not old.pushes and new.pushes[0].run_assigned.run.job == "j"


def test_failover_resends_changed_allowance():
    changed = RUN | {"share": {"tokens": 0, "version": 1}}
    assert moved(talking(runs=[RUN]), runs=[changed]) == ["share_changed"]


def test_a_changed_allowance_does_not_overtake_its_run():
    conversation = talking()
    conversation.record_request(ConnectRequest(keep_alive={"id": 1}), 1, 1)
    assert moved(conversation, runs=[RUN]) == []
    conversation.record_response(early := ConnectResponse(pushes=[{"share_changed": {"run_id": "r"}}]))
    conversation.record_response(late := ConnectResponse(keep_alive_acks=[{"id": 1}]))
    assert not early.pushes and [push.WhichOneof("kind") for push in late.pushes] == ["run_assigned", "share_changed"]


def test_lease_names_are_unicode_normalized():
    conversation = talking({"acquire_lease": {"name": "e\u0301"}})
    answered(conversation, acquire_lease={"token": 1})
    assert moved(conversation, held=[{"name": "\u00e9", "token": 1}]) == []


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    ("body", "asked", "had"),
    [("transfer_lease", LEASE, {"held": [LEASE]}), ("complete_run", {"run_id": "r"}, {"runs": [RUN]})],
)
def test_loss_during_agents_own_release_is_pushed_only_if_release_fails(body, asked, had, fails):
    conversation = talking({body: asked}, **had)
    assert moved(conversation) == []
    outcome = {"error": error("TOKEN_STALE")} if fails else {body: {}}
    assert len(answered(conversation, **outcome).pushes) == fails
    assert moved(conversation) == []


def test_keepalive_is_replayed_before_operations():
    conversation = talking({"save_step": {}})
    conversation.record_request(ConnectRequest(keep_alive={"id": 7}), 1, 1)
    assert [(each.keep_alive.id, len(each.operations)) for each in conversation.replay_pending(2)] == [(7, 0), (0, 1)]
