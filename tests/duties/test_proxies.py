"""The choice of a proxy. Nothing here opens a connection."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

import pytest

from sidecar.duties.proxies import find_proxy
from sidecar.duties.webhooks import Webhooks


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("", "https://localhost https://127.0.0.2 https://[::1] http://a.test", "https://a.test"),
        ("*", "https://a.test https://192.0.2.1", ""),
        ("x, A.test", "https://a.test https://b.a.test. https://A.TEST:8443", "https://ba.test"),
        (".a.test *.b.test", "https://x.a.test https://x.b.test", "https://c.test"),
        ("a.test:443,[2001:db8::1]:8443", "https://a.test https://[2001:db8::1]:8443", "https://a.test:8443"),
        ("192.0.2.0/25,2001:db8::1,2.200", "https://192.0.2.1 https://[2001:db8::1]", "https://192.0.2.200"),
    ],
)
@pytest.mark.parametrize("spell", [str.upper, str.lower])
def test_no_proxy_variable_bypasses_proxy(no_proxy: str, direct: str, proxied: str, spell: Any) -> None:
    environment = {spell("https_proxy"): "proxy.test:3128", spell("no_proxy"): no_proxy}
    urls = f"{direct} {proxied}".split()
    assert [url for url in urls if find_proxy(urlsplit(url), environment)] == proxied.split()


@pytest.mark.parametrize("proxy", ["socks5://a:hunter2@p", "http://a:hunter2/x@p", "http://a:1/hunter2@p", "http://"])
def test_an_invalid_proxy_is_reported_without_its_password(proxy: str) -> None:
    clock: Any = None
    (warning,) = Webhooks(["https://a.test"], None, clock, {"HTTPS_PROXY": proxy}).warnings()
    assert "HTTPS_PROXY must be a URL" in warning and "hunter2" not in warning
    assert not Webhooks(["https://localhost"], None, clock, {"HTTPS_PROXY": proxy}).warnings()
