"""Properties of the checks of request fields, and of page tokens."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st
from tenure.v1 import dedup_pb2, lease_pb2, session_pb2, switch_pb2

from sidecar.core.kernel import field_bounds
from sidecar.services.calls import fields as check
from sidecar.services.calls import pages
from sidecar.services.calls.errors import ApiError
from tests.services.asked import asked

CHANGES: tuple[Any, ...] = (
    session_pb2.OpenSessionRequest,
    lease_pb2.AcquireLeaseRequest,
    lease_pb2.ReleaseLeaseRequest,
    lease_pb2.TransferLeaseRequest,
    dedup_pb2.BeginRecordRequest,
    dedup_pb2.CompleteRecordRequest,
    dedup_pb2.ResolveRecordRequest,
    switch_pb2.ClearSwitchRequest,
)


@given(st.text(max_size=300))
def test_accepted_name_is_printable_and_bounded(name: str) -> None:
    try:
        check.lease_name(name)
    except ApiError as error:
        assert error.reason == "NAME_INVALID"
        assert error.facts["field"] == "name"
        return
    assert 1 <= len(name.encode()) <= field_bounds.NAME_BYTES_MAX
    assert name.isprintable()
    assert name == name.strip(" /")
    assert "\n" not in name


@given(st.text(max_size=600))
def test_an_accepted_key_is_bounded(key: str) -> None:
    with contextlib.suppress(ApiError):
        check.key(key)
        assert 1 <= len(key.encode()) <= field_bounds.KEY_BYTES_MAX
        assert not key.isspace()


@given(st.text(max_size=80))
def test_invalid_or_unknown_tenant_is_rejected(tenant: str) -> None:
    with pytest.raises(ApiError) as caught:
        check.tenant(tenant, ())
    assert caught.value.reason in ("TENANT_INVALID", "TENANT_NOT_FOUND")
    if caught.value.reason == "TENANT_NOT_FOUND":
        assert tenant.isascii()


@pytest.mark.gate
@given(st.text(), st.text(min_size=1), st.text(max_size=3_000))
def test_page_token_round_trips_only_in_its_scope(prefix: str, after: str, noise: str) -> None:
    scope = ("leases", "default", prefix)
    token = pages.encode_page_token(scope, after)
    if len(token) <= pages.TOKEN_BYTES_MAX:
        assert pages.Page(scope, 0, token).after == after
    for other, given_token in ((("records", "default", prefix), token), (scope, noise)):
        if given_token:
            with pytest.raises(ApiError) as caught:
                pages.Page(other, 0, given_token)
            assert caught.value.reason == "PAGE_TOKEN_INVALID"


@pytest.mark.gate
@given(st.data())
def test_arbitrary_request_bytes_are_proposed_or_rejected(data: st.DataObject) -> None:
    """Whatever parses is proposed or refused, never anything else."""
    message = data.draw(st.sampled_from(CHANGES))()
    with contextlib.suppress(DecodeError):  # refused before it comes here
        message.MergeFromString(data.draw(st.binary(max_size=200)))
    message.tenant = "default"
    with contextlib.suppress(ApiError):
        assert asked(message) is not None
