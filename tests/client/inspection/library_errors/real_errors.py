"""Provokes the errors of real libraries."""

from __future__ import annotations

import ssl
import urllib.error
import urllib.request

import grpc

from tests.client.failing_servers import (
    PATIENCE,
)


def post(url: str, timeout: float = PATIENCE, tls: ssl.SSLContext | None = None) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    try:
        with opener.open(url, b"{}", timeout) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def linked(error: BaseException, **links: BaseException) -> BaseException:
    for name, other in links.items():
        setattr(error, f"__{name}__", other)
    return error


def call_grpc(port: int, request: str = "", timeout: float = PATIENCE) -> None:
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", 100)]
    with grpc.insecure_channel(f"127.0.0.1:{port}", options) as channel:
        channel.unary_unary("/shop/Pay")(request.encode(), timeout=timeout)
