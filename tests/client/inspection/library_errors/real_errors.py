"""Provokes the errors of real libraries."""

from __future__ import annotations

import ssl
import threading
import urllib.error
import urllib.request
from collections.abc import Callable

import grpc
from tenure._durable.calls import Call, idempotent_call
from tenure._durable.error_policy import ErrorPolicy

from tests.client.failing_servers import PATIENCE, error_of


def judge(function: Callable[[], object]) -> str:
    """Return the outcome of a failing function that claims to make one write, and whose requests are observed."""
    call = Call("key", "function")
    token = idempotent_call.set(call)
    call.observe_requests()
    try:
        error = error_of(function)
    finally:
        call.stop_observing_threads()
        call.requests.end()
        idempotent_call.reset(token)
    failure = ErrorPolicy(has_one_write=True).failure(error, None, call, may_repeat=False)
    return "in_doubt" if failure.in_doubt else "not_done"


def in_own_thread(function: Callable[[], object]) -> None:
    """Call a failing function in a plain thread, whose requests no caller observes, and raise its error here."""
    raised: list[BaseException] = []
    thread = threading.Thread(target=lambda: raised.append(error_of(function)))
    thread.start()
    thread.join()
    raise raised[0]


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
