"""``tenure limit follow``: block new work on a shared limit while a vLLM server is busy.

This leaves the server's capacity to its other users. The command blocks work with a short hold on the limit, and renews
the hold while the server stays busy. If the command dies, the last hold simply expires.
"""

from __future__ import annotations

import asyncio
import http.client
import sys
import urllib.request
from typing import Annotated
from urllib.parse import urlsplit

import grpc.aio
from prometheus_client.parser import text_string_to_metric_families

from sidecar.cli.limits import Fleet, Name
from sidecar.cli.terminal import calls, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.options import duration
from sidecar.cli.terminal.stubs import limit_pb2
from sidecar.cli.terminal.target import Target
from sidecar.tls.https import system_context

WAITING = "vllm:num_requests_waiting"
CACHE = "vllm:kv_cache_usage_perc"
# Older releases of vLLM export the cache metric under this name. Some export both.
OLD_CACHE = "vllm:gpu_cache_usage_perc"
NO_CACHE = f"the metrics have neither {CACHE} nor {OLD_CACHE}, so --cache has no effect"
READ_TIMEOUT_S = 2.0
READ_BYTES_MAX = 16 * 1024 * 1024
REASON_MAX = 200
# Transient errors, as during a sidecar restart or a leader election.
TRANSIENT_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)


@calling
async def follow(
    target: Target,
    name: Name,
    url: Annotated[str, Argument("METRICS_URL", help="The URL of the server's Prometheus metrics.")],
    waiting: Annotated[int, Option("--waiting", metavar="N", min=1, help="Hold when N requests wait.")] = 1,
    cache: Annotated[
        int, Option("--cache", metavar="PERCENT", min=1, max=100, help="Hold when the KV cache is this full.")
    ] = 90,
    every: Annotated[float, duration("--every", least=0.1, most=60, help="How often to read the metrics.")] = 1.0,
    fleet: Fleet = False,
) -> None:
    """Hold a limit while a vLLM server is busy or down. Runs until you stop it."""
    if not url.startswith(("http://", "https://")) or "@" in urlsplit(url).netloc:
        message = "METRICS_URL must be an address without a password, such as http://localhost:8000/metrics"
        raise UsageError(message)
    hold = limit_pb2.HoldLimitRequest(
        tenant="" if fleet else target.tenant,
        name=name,
        # Long enough to last until the next renewal, even if reading the metrics times out.
        for_ms=round((2 * every + READ_TIMEOUT_S) * 1_000),
        agent="tenure limit follow",
    )
    async with target.channel() as channel:
        previous_state = ""
        warned = False
        # Make one call now, so that a wrong sidecar address fails at startup instead of at the first hold.
        await calls.send(target, limit_pb2.ListLimitsRequest(tenant=target.tenant), channel)
        while True:
            state = "open"  # unless there is a ``reason`` to hold the limit
            try:
                queues, caches = await asyncio.to_thread(_poll_metrics, url)
            except (OSError, ValueError, http.client.HTTPException) as error:
                reason = f"the metrics of vLLM cannot be read: {error}"
            else:
                reason = describe_pressure(queues, caches, waiting, cache)
                if not caches and not warned:
                    print(f"tenure: warning: {NO_CACHE}", file=sys.stderr, flush=True)
                warned = not caches  # Warn again if the metric comes back and then disappears.

            if reason:
                state = "held"
                hold.reason = reason[:REASON_MAX]
                hold.request_id = calls.new_request_id()
                try:
                    await calls.send(target, hold, channel)
                except grpc.aio.AioRpcError as error:
                    if error.code() not in TRANSIENT_CODES:
                        raise
                    state = "not held"
                    reason = f"{reason}, but the sidecar says: {error.details()}"

            if state != previous_state:
                _print_state(target, name, state, reason or "vLLM has capacity")
            previous_state = state
            await asyncio.sleep(every)


def _print_state(target: Target, name: str, state: str, reason: str) -> None:
    if target.json:
        target.print({"limit": name, "state": state, "reason": reason})
    else:
        output.line(f"limit {name} is {state.replace('held', 'backing off')}: {reason}")
    print(end="", flush=True)


def _poll_metrics(url: str) -> tuple[list[float], list[float]]:
    with urllib.request.urlopen(url, timeout=READ_TIMEOUT_S, context=system_context()) as answer:
        return parse_metrics(answer.read(READ_BYTES_MAX).decode(errors="replace"))


def parse_metrics(metrics: str) -> tuple[list[float], list[float]]:
    """Return the queue length and the cache usage of each engine. Raise ValueError if there is no queue."""
    names = (WAITING, CACHE, OLD_CACHE)
    lines = "\n".join(line for line in metrics.splitlines() if line.startswith(names))
    samples = [sample for family in text_string_to_metric_families(lines) for sample in family.samples]
    queues = [sample.value for sample in samples if sample.name == WAITING]
    caches = [sample.value for sample in samples if sample.name == CACHE]
    old_caches = [sample.value for sample in samples if sample.name == OLD_CACHE]
    if not queues:
        raise ValueError(f"the answer has no {WAITING}. Give the address that ends in /metrics")
    return queues, caches or old_caches


def describe_pressure(queues: list[float], caches: list[float], waiting: int, cache: int) -> str:
    """Return why the server is busy, or "" if it is not. Use the sum of all engines' queues, and the fullest cache."""
    if sum(queues) >= waiting:
        return f"the queue of vLLM has length {sum(queues):.0f}"
    if max(caches, default=0) >= cache / 100:
        return f"the KV cache of vLLM is {max(caches):.0%} full"
    return ""
