"""The `Run` object, without a sidecar."""

from __future__ import annotations

import pytest
import tenure
from tenure.v1 import job_pb2

from tests.client.session_helpers import run_of


def test_payload_secret_is_resolved_by_the_agent() -> None:
    run = tenure.Run.__new__(tenure.Run)
    run._message = job_pb2.Run(
        job="bill", payload=b'{"key": {"$secret": "BILLING"}, "to": [{"$secret": "MAIL"}, {"a": 1}]}'
    )
    assert run.json({"BILLING": "hush", "MAIL": "x@y"}) == {"key": "hush", "to": ["x@y", {"a": 1}]}
    assert run.json()["key"] == {"$secret": "BILLING"}
    with pytest.raises(KeyError, match="job bill needs the secret BILLING"):
        run.json({})


@pytest.mark.parametrize(("remaining_ms", "valid_s"), [(2_000, 2), (60_000, 5)], ids=["deadline", "unknown switches"])
def test_run_validity_expires_by_local_clock(connection, clock, remaining_ms, valid_s):
    run = run_of(connection, remaining_ms)
    clock.now += valid_s - 0.25
    assert run.valid
    clock.now += 0.25
    assert not run.valid


def test_switch_state_stays_known_right_after_session_ends(connection):
    connection.session.end("session_ended")
    assert connection.switches.state(None) is tenure.SwitchState.ACTIVE
