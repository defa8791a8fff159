"""The options of `connect`, and wrong use of a client."""

from __future__ import annotations

from typing import Any

import pytest
import tenure


@pytest.mark.parametrize(
    "options",
    [
        {"ttl_ms": 25_000, "keep_alive_ms": 300_000},
        {"ttl_ms": 15_000, "keep_alive_ms": 5_001},
        {"ttl_ms": 15_000, "keep_alive_ms": 0},
        {"ttl_ms": 0},
        {"ttl_ms": 499},
        {"ttl_ms": 3_600_001},
        {"ttl_ms": 15_000, "cancel_margin_ms": 7_501},
        {"ttl_ms": 15_000, "disconnect_grace_ms": 15_001},
        {"ttl_ms": 15_000, "disconnect_grace_ms": -1},
        {"timeout": 0},
        {"in_flight_max": 0},
        {"address": "nonsense"},
        {"address": "unix:relative.sock"},
        {"address": "host:99999"},
        {"address": " , "},
    ],
)
def test_invalid_settings_are_rejected_immediately(options: Any) -> None:
    with pytest.raises(ValueError, match=r"."):
        tenure.connect(**options)


def test_unknown_option_is_rejected() -> None:
    options: Any = {"tenent": "a"}
    with pytest.raises(TypeError, match=r"no option tenent\. Remove it\. Connection options are: tenant, "):
        tenure.connect(**options)


def test_using_connect_without_async_with_explains_correct_usage() -> None:
    connecting: Any = tenure.connect("unix:/run/x.sock")
    with pytest.raises(AttributeError, match=r"async with tenure\.connect\(\) as client"):
        connecting.lease("a")
    with pytest.raises(TypeError, match="connect_sync"), connecting:
        pass
