"""Every text that a viewer can receive is classified, and marks in sentences resolve for each kind of caller."""

from __future__ import annotations

import pytest
from tenure.v1 import job_pb2, session_pb2, switch_pb2

from sidecar.core.kernel.identity import Role
from sidecar.services.calls.access import roles, visibility
from sidecar.services.calls.access.redaction import for_caller
from sidecar.services.calls.access.secret_text import secret
from sidecar.services.calls.access.visibility import CLASSIFIED, Visibility, text_fields, visibility_of
from sidecar.services.registration import API
from sidecar.text.redacted import HIDDEN, hide_url
from sidecar.text.short_keys import hide_key

METHODS = [
    method for file in API for service in file.DESCRIPTOR.services_by_name.values() for method in service.methods
]


def test_every_text_that_a_viewer_can_receive_is_classified() -> None:
    readable = (method for method in METHODS if roles.NEEDED[roles.name_of(method)] <= Role.VIEWER)
    fields = {field.full_name for method in readable for field in text_fields(method.output_type)}
    assert not fields - set(CLASSIFIED), "add these fields to sidecar/services/calls/access/visibility.py"
    assert not set(CLASSIFIED) - fields, "no viewer can receive these fields"


def test_session_streams_contain_no_redaction_marks() -> None:
    assert Visibility.SENTENCE not in map(visibility_of, text_fields(session_pb2.ConnectResponse.DESCRIPTOR))


def test_an_unclassified_field_is_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(visibility.CLASSIFIED, "tenure.v1.JobSpec.owner")
    monkeypatch.delitem(visibility.CLASSIFIED, "tenure.v1.JobSpec.labels")
    spec = job_pb2.JobSpec(owner="hush", labels={"hush": "hush"})
    assert for_caller(spec, hide_key, is_viewer=True) == job_pb2.JobSpec(owner=HIDDEN)


@pytest.mark.parametrize("error", ["key 'hush' is wrong", "hush\nhush", r"\1 hush"])
def test_a_secret_in_a_sentence_is_hidden_from_viewers_only(error: str) -> None:
    response = job_pb2.ExplainOccurrenceResponse(explanation=f"ended with {secret(error, 'an error')}; 'next' is due")
    assert for_caller(response, hide_key, is_viewer=True).explanation == "ended with an error; 'next' is due"
    assert for_caller(response, hide_key, is_viewer=False).explanation == f"ended with {error}; 'next' is due"


def test_a_truncated_secret_stays_hidden() -> None:
    response = job_pb2.ExplainOccurrenceResponse(explanation=f"ended with {secret('hush' * 50)}"[:-100])
    assert for_caller(response, hide_key, is_viewer=True).explanation == f"ended with {HIDDEN}"


@pytest.mark.parametrize(
    "prefix",
    [
        "it failed 3 times in a row, the last time with: ",
        "starting_deadline: limit model: held by mailer on host-1: ",
        "result_not_kept: ",
    ],
)
def test_reasons_that_older_releases_stored_are_redacted(prefix: str) -> None:
    for kind in (switch_pb2.Switch, job_pb2.Occurrence):
        assert for_caller(kind(reason=f"{prefix}401: key\nhush"), hide_key, is_viewer=True).reason == prefix + HIDDEN


@pytest.mark.parametrize("rest", ["/hush", "?key=hush", "#hush", "/a@hush"])
def test_only_the_host_of_a_webhook_is_shown(rest: str) -> None:
    assert hide_url(f"https://hush@example.org:8443{rest}") == f"https://example.org:8443/{HIDDEN}"
