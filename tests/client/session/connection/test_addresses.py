"""Addresses as people write them."""

from __future__ import annotations

import contextlib

import pytest
import tenure
from hypothesis import given
from hypothesis import strategies as st
from tenure._session.connection import addresses
from tenure._session.connection.addresses import parse_addresses

SEPARATING = " ,\t\n"


@pytest.mark.gate
@given(
    names=st.lists(st.text(min_size=1, max_size=20).filter(lambda name: not set(name) & set(SEPARATING)), min_size=1)
)
def test_socket_path_may_have_any_name(names: list[str]) -> None:
    paths = [f"/run/{name}.sock" for name in names]
    for written in (paths, [f"unix:{path}" for path in paths], [f"unix://{path}" for path in paths]):
        assert [each.path for each in parse_addresses(" , ".join(written))] == paths
        assert parse_addresses(",".join(map(str, parse_addresses(written)))) == parse_addresses(written)


@given(text=st.one_of(st.text(max_size=30), st.text(alphabet="unix:/[].,0123456789²a-", max_size=30)))
def test_address_parsing_succeeds_or_raises_value_error(text: str) -> None:
    with contextlib.suppress(ValueError):
        for each in parse_addresses(text):
            assert each.path or (each.host and 0 < each.port < 65_536)
            assert isinstance(each.local, bool) and isinstance(each.named, bool)


def test_addresses_come_from_argument_environment_or_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TENURE_ADDRESS", raising=False)
    assert [str(each) for each in addresses.parse_addresses(None)] == ["unix:/run/tenure/tenure.sock"]
    monkeypatch.setenv("TENURE_ADDRESS", "unix:/a.sock, 127.0.0.1:8320")
    assert [str(each) for each in addresses.parse_addresses(None)] == ["unix:/a.sock", "127.0.0.1:8320"]
    assert [str(each) for each in addresses.parse_addresses(["/a.sock", "unix:///b.sock"])] == [
        "unix:/a.sock",
        "unix:/b.sock",
    ]
    parsed = addresses.parse_addresses("[::1]:80")[0]
    assert (parsed.host, parsed.port, parsed.local) == ("::1", 80, True)


def test_remote_plaintext_connection_requires_insecure() -> None:
    with pytest.raises(tenure.ConnectError, match="not on this machine"):
        tenure.connect("10.0.0.1:8320")
    tenure.connect("10.0.0.1:8320", insecure=True)
    tenure.connect("localhost:8320")
