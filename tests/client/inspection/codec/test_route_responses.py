"""The client recognizes a route's response, and a stored one can make it call only known builders."""

import json
import sys
from types import SimpleNamespace

import pytest
from tenure._inspection.codec.route_responses import RouteSerializer, route_status_of


@pytest.mark.parametrize(
    ("value", "status"),
    [
        (SimpleNamespace(status_code=500, headers={}), 500),
        (SimpleNamespace(status=404, headers={}), 404),
        (SimpleNamespace(status="paid", headers={}), 0),
        (SimpleNamespace(status_code=500), 0),
        (SimpleNamespace(headers={}), 0),
        (("receipt", 500), 0),
    ],
)
def test_response_needs_status_and_headers(value, status):
    assert route_status_of(value) == status


@pytest.mark.parametrize("stored", [["this", 200, [], ""], ["starlette"], 7])
def test_stored_response_cannot_name_a_module(stored):
    with pytest.raises(ValueError, match="cannot be read"):
        RouteSerializer(lambda: None, exact=False).loads(b"tenure-value:response:" + json.dumps(stored).encode())
    assert "this" not in sys.modules
