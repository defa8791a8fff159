"""Converts the calls that a run reports between the API and the core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import asdict
from tenure.v1 import job_pb2

from sidecar.core import commands
from sidecar.core.kernel import field_bounds
from sidecar.services.calls import fields as check
from sidecar.services.translate.budget_specs import cost_message, cost_of

# The texts of a call, and their limits in bytes.
TEXTS = (
    ("key", field_bounds.KEY_BYTES_MAX), ("name", field_bounds.INFO_FIELD_BYTES_MAX),
    ("detail", field_bounds.NAME_BYTES_MAX), ("error", 1_024), ("arguments", 4_096), ("traceback", 8_192),
)  # fmt: skip
NOTICE_MAX = max(job_pb2.CallNotice.values())


def read_calls(given: Sequence[job_pb2.Call], count_max: int, bytes_max: int) -> tuple[commands.Call, ...]:
    check.number(len(given), "calls", 0, count_max)
    calls = tuple(_read_call(each, f"calls[{at}]") for at, each in enumerate(given))
    check.number(sum(each.size for each in calls), "the bytes of calls", 0, bytes_max)
    return calls


def write_call(call: commands.Call) -> job_pb2.Call:
    fields: dict[str, Any] = asdict(call) | {"cost": call.cost and cost_message(call.cost)}
    return job_pb2.Call(**fields)


def _read_call(call: job_pb2.Call, at: str) -> commands.Call:
    return commands.Call(
        number=check.number(call.number, f"{at}.number", 1, field_bounds.COUNT_MAX),
        kind=check.number(call.kind, f"{at}.kind", 1, job_pb2.CALL_KIND_HANDLER),
        state=commands.CallState(check.number(call.state, f"{at}.state", 1, len(commands.CallState))),
        depth=max(0, call.depth),
        offset_ms=check.number(call.offset_ms, f"{at}.offset_ms", 0, field_bounds.STEP_DURATION_MAX_MS),
        duration_ms=check.number(call.duration_ms, f"{at}.duration_ms", 0, field_bounds.STEP_DURATION_MAX_MS),
        cost=cost_of(call.cost, f"{at}.cost") if call.HasField("cost") else None,
        fatal=call.fatal,
        notice=check.number(call.notice, f"{at}.notice", 0, NOTICE_MAX),
        keyed=call.keyed,
        **_read_texts(call, at),
    )


def _read_texts(call: job_pb2.Call, at: str) -> dict[str, str]:
    texts = {}
    for name, most in TEXTS:
        if text := getattr(call, name):
            texts[name] = check.text(text, f"{at}.{name}", most)
    return texts
