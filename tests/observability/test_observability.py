"""Metrics, logs and the HTTP port."""

from __future__ import annotations

import asyncio
import io
import json
import logging
from collections.abc import Iterator
from contextlib import suppress

import aiohttp
import grpc
import pytest
from prometheus_client import Counter, Histogram
from prometheus_client.parser import text_string_to_metric_families

from sidecar.observability import logs
from sidecar.observability.lock_free import METHODS_MAX, CallMetrics
from sidecar.observability.logs import BURST, WINDOW_S, Log, RateLimit
from sidecar.observability.metrics import FAST_SECONDS, Metrics
from sidecar.web.health import Health, HealthServer
from tests.support.waiting import eventually


@pytest.fixture
def restore_logging() -> Iterator[None]:
    root = logging.getLogger()
    before = root.handlers[:], root.level
    yield
    root.handlers[:], level = before
    root.setLevel(level)


# ---- metrics -----------------------------------------------------------------------------------------------------


def test_untrusted_method_names_do_not_add_series() -> None:
    """Hostile method names end up in one series, and the exposition stays parseable."""
    metrics = Metrics()
    for number in range(10_000):
        metrics.request_done("LeaseService", f'Acquire{number}\n{{}}"\\', "OK", 0.001)
    text = asyncio.run(metrics.render_async()).decode()
    families = list(text_string_to_metric_families(text))
    series = [s for family in families for s in family.samples if s.name == "tenure_requests_total"]
    assert len(series) == METHODS_MAX + 1
    others = [s.value for s in series if s.labels["method"] == "other"]
    assert others == [10_000 - METHODS_MAX]


def test_initial_metrics_output_is_small() -> None:
    text = asyncio.run(Metrics().render_async())
    assert len(text) < 50_000
    names = {family.name for family in text_string_to_metric_families(text.decode())}
    assert {
        "tenure_raft_is_leader",
        "tenure_raft_leader_changes",
        "tenure_raft_applied_index",
        "tenure_log_sync_seconds",
        "tenure_clock_skew_seconds",
        "tenure_disk_free_bytes",
        "tenure_shed",
        "tenure_batch_items",
    } <= names


def test_gauges_are_read_on_scrape() -> None:
    metrics = Metrics()
    asked: list[int] = []
    metrics.before_scrape.append(lambda: asked.append(1))
    asyncio.run(metrics.render_async())
    asyncio.run(metrics.render_async())
    assert len(asked) == 2


def test_external_counters_are_read_on_scrape() -> None:
    metrics = Metrics()
    counted = {"silent": 1}
    metrics.add_external_counter("things_dropped", "by cause", lambda: counted)
    metrics.add_external_counter("things", "all of them", lambda: sum(counted.values()))
    counted |= {"silent": 2, "late": 3}
    text = asyncio.run(metrics.render_async()).decode()
    assert 'tenure_things_dropped_total{cause="late"} 3.0' in text
    assert 'tenure_things_dropped_total{cause="silent"} 2.0' in text
    assert "tenure_things_total 5.0" in text


# ---- logs --------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("restore_logging")
def test_both_logger_kinds_write_json_lines() -> None:
    stream = io.StringIO()
    logs.configure("error", "json", stream)
    logging.getLogger("tenure.audit").info("change")
    assert '"logger": "tenure.audit"' in stream.getvalue(), "at every level"
    stream.seek(0)
    stream.truncate()
    logs.configure("info", "json", stream)
    Log("tenure.test").info("serving", port=7)
    logging.getLogger("tenure.consensus").warning("%s is slow", "n2")
    logging.getLogger("tenure.consensus").debug("not shown")
    try:
        raise ValueError("broken")
    except ValueError as error:
        Log("tenure.test").error("failed", exc_info=error)
    first, second, third = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert (first["event"], first["port"], first["level"], first["logger"]) == ("serving", 7, "info", "tenure.test")
    assert (second["event"], second["level"]) == ("n2 is slow", "warning")
    assert "ValueError: broken" in third["exception"]
    assert first["timestamp"].endswith("Z")


@pytest.mark.usefixtures("restore_logging")
def test_response_after_the_deadline_logs_no_error() -> None:
    stream = io.StringIO()
    logs.configure("info", "json", stream)
    for error in (grpc._cython.cygrpc.ExecuteBatchError("too late"), ValueError("a bug")):
        logging.getLogger("grpc._cython.cygrpc").error(str(error), exc_info=error)
    assert [json.loads(line)["event"] for line in stream.getvalue().splitlines()] == ["a bug"]


@pytest.mark.usefixtures("restore_logging")
def test_console_tracebacks_omit_local_variables() -> None:
    stream = io.StringIO()
    logs.configure("info", "console", stream)
    private = "what an agent sent"
    try:
        raise ValueError(len(private))
    except ValueError as error:
        Log("tenure.test").error("failed", exc_info=error)
    assert "ValueError: 18" in stream.getvalue() and private not in stream.getvalue()


@pytest.mark.usefixtures("restore_logging")
def test_repeated_warnings_are_rate_limited() -> None:
    stream = io.StringIO()
    logs.configure("info", "json", stream)
    for number in range(100):
        logging.getLogger("tenure.test").warning("cannot reach %s", f"n{number}")
        Log("tenure.test").info("every one", number=number)
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert sum(line["level"] == "warning" for line in lines) == BURST
    assert sum(line["level"] == "info" for line in lines) == 100


def test_suppressed_count_is_logged_after_window() -> None:
    now_s = 0.0
    limit = RateLimit(lambda: now_s)

    def line(text: str) -> dict[str, object] | None:
        record = logging.LogRecord("x", logging.WARNING, "", 0, text, (), None)
        return getattr(record, "facts", {}) if limit.filter(record) else None

    assert [line("a") is not None for _ in range(8)] == [True] * BURST + [False] * 3
    assert line("b") is not None
    now_s += WINDOW_S
    again = line("a")
    assert again is not None and again["left_out"] == 3
    for number in range(5_000):
        line(str(number))
    assert len(limit._windows) <= logs.KEYS_MAX


# ---- HTTP --------------------------------------------------------------------------------------------------------


async def test_health_and_metrics_endpoints_respond() -> None:
    reasons = {"live": "", "ready": ""}
    server = HealthServer(
        Metrics(), lambda: Health(reasons["live"], {}), lambda: Health(reasons["ready"], {"leader": "n2"})
    )
    await server.start("127.0.0.1", 0)
    base = f"http://127.0.0.1:{server.port}"
    try:
        async with aiohttp.ClientSession() as session:
            async with session.get(f"{base}/readyz") as response:
                assert (response.status, await response.json()) == (
                    200,
                    {"status": "ok", "reason": "", "leader": "n2"},
                )
            reasons["ready"] = "no leader is known"
            async with session.get(f"{base}/readyz") as response:
                assert response.status == 503
                assert (await response.json())["reason"] == "no leader is known"
            async with session.get(f"{base}/healthz") as response:
                assert response.status == 200
            async with session.get(f"{base}/metrics") as response:
                assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
                assert "tenure_ready" in await response.text()
            async with session.get(f"{base}/other") as response:
                assert response.status == 404
                assert "/readyz" in await response.text()
            async with session.head(f"{base}/metrics") as response:
                assert (response.status, await response.read()) == (200, b"")
            async with session.post(f"{base}/readyz") as response:
                assert response.status == 405
    finally:
        await server.stop()


async def test_dual_stack_listener_accepts_absolute_url() -> None:
    """[::] serves IPv4, too. A proxy may ask for a path with the host before it."""
    server = HealthServer(Metrics(), lambda: Health("", {}), lambda: Health("", {}))
    await server.start("::", 0)
    try:
        for host in ("127.0.0.1", "::1"):
            for target in ("/healthz?now", "http://tenure.test/healthz", "http://tenure.test/healthz?now"):
                reader, writer = await asyncio.open_connection(host, server.port)
                writer.write(f"GET {target} HTTP/1.1\r\nHost: tenure.test\r\n\r\n".encode())
                assert (await reader.readline()).split()[1] == b"200"
                writer.close()
    finally:
        await server.stop()


async def test_non_http_is_rejected_and_idle_client_does_not_block_stop() -> None:
    server = HealthServer(Metrics(), lambda: Health("", {}), lambda: Health("", {}))
    await server.start("127.0.0.1", 0)

    async def said(data: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(data)
        writer.write_eof()
        answer = await reader.read()
        writer.close()
        return answer

    assert (await said(b"\x16\x03\x01 hello\r\n\r\n")).startswith(b"HTTP/1.1 400 Bad Request\r\n")
    assert (await said(b"GET /readyz HTTP/1.1\r\nX: " + b"x" * 100_000)).startswith(b"HTTP/1.1 431 ")
    assert await said(b"") == b""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /re")
    await eventually(lambda: server._serving)
    await server.stop()
    with suppress(ConnectionResetError):
        assert await reader.read() == b""
    writer.close()


async def test_an_address_in_use_is_an_error() -> None:
    first = HealthServer(Metrics(), lambda: Health("", {}), lambda: Health("", {}))
    second = HealthServer(Metrics(), lambda: Health("", {}), lambda: Health("", {}))
    await first.start("127.0.0.1", 0)
    try:
        with pytest.raises(OSError):
            await second.start("127.0.0.1", first.port)
    finally:
        await first.stop()
        await second.stop()


def test_call_metrics_match_prometheus_client_output():
    names = ("service", "method")
    ours = CallMetrics(FAST_SECONDS)
    counts = Counter("tenure_requests", "", (*names, "code"), registry=None)
    times = Histogram("tenure_request_seconds", "", names, buckets=FAST_SECONDS, registry=None)
    for number, seconds in enumerate((0, *FAST_SECONDS, 0.003, 60, None)):
        method = "Watch" if seconds is None else f"M{number % 2}"
        code = f"C{number % 3}"
        ours.record("S", method, code, seconds)
        counts.labels("S", method, code).inc()
        if seconds is not None:
            times.labels("S", method).observe(seconds)

    def samples(*families):
        found = [each for family in families for each in family.samples]
        return {(each.name, *sorted(each.labels.items())): "created" in each.name or each.value for each in found}

    assert samples(*ours.collect()) == samples(*counts.collect(), *times.collect())
