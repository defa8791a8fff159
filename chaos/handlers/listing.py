"""Prints a case as pseudocode, and its history as one line for each attempt."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from chaos.handlers.events import Event
from chaos.handlers.trees import (
    ITEMS,
    TRIES,
    Agent,
    Branch,
    Case,
    Condition,
    Data,
    Each,
    Effect,
    Fallback,
    Nested,
    Poll,
    Race,
    Refund,
    Retry,
    Return,
    Step,
    Tool,
    Turn,
    list_defaults,
)

# The other fields are printed in a comment, if they are set.
IN_CODE = {
    "refunds",
    "calls",
    "body",
    "other",
    "turns",
    "tools",
    "verb",
    "keyed",
    "has_lookup",
    "is_method",
    "takes_value",
    "gives_value",
    "identical",
    "is_effect",
    "on_item",
    "mode",
    "count",
}


def format_case(case: Case) -> str:
    return "\n".join([f"def handler():{_comment(case)}", *_format_block([*case.refunds, *case.body])])


def _comment(data: Data) -> str:
    chosen = [
        name for name, default in list_defaults(type(data)) if name not in IN_CODE and getattr(data, name) != default
    ]
    words = [name if getattr(data, name) is True else f"{name}={getattr(data, name)}" for name in chosen]
    return "  # " + " ".join(words).replace("'", "").replace(",)", ")") if words else ""


def _format_block(block: Sequence[Data]) -> Iterator[str]:
    if not block:
        yield "    pass"
    for node in block:
        lines = [_format_head(node) + _comment(node)]
        if isinstance(node, Tool):
            lines += _format_block([node.call])
        if isinstance(node, Race):
            lines += [*_format_block(node.calls), "if in time:"]
        for name in ("body", "turns", "tools"):
            if hasattr(node, name):
                lines += _format_block(getattr(node, name))
        if isinstance(node, Fallback) or (isinstance(node, Branch | Each | Condition | Race) and node.other):
            lines.append({Fallback: "except as v:", Each: "then, with v = rank + result:"}.get(type(node), "else:"))
            lines += _format_block(node.other)
        yield from (f"    {line}" for line in lines)


def _format_head(node: Data) -> str:
    match node:
        case Step(identical=True):
            return f"v = sample()  # at {node.label}"
        case Poll():
            return "poll()"
        case Step():
            return f"v = {node.function}({node.label}{', v' * node.takes_value})"
        case Effect():
            return f"{'v = ' * node.gives_value}{node.function}({node.label}{', v' * node.takes_value})"
        case Refund():
            return f"idempotent_refund({node.label})"
        case Nested():
            return f"inside outer_{'effect' if node.is_effect else 'step'}({node.label}, v):"
        case Branch():
            return "if item == a:" if node.on_item else "if is_even(v):"
        case Condition():
            return f"if {'v := ' * node.gives_value}unrecorded({node.label}):"
        case Return():
            return f"if unrecorded({node.label}): leave this block"
        case Race():
            return f"with timeout({node.label}):"
        case Fallback():
            return "try:"
        case Retry():
            return f"try up to {TRIES} times:"
        case Each():
            return f"for item in {node.mode}({', '.join(ITEMS[: node.count])}):"
        case Agent():
            return f"v = agent({node.label}, v):"
        case Turn():
            return f"v = model({node.label}, v), which calls:"
        case _:
            return "tool:"


def format_history(events: list[Event]) -> str:
    """Leave out what other events imply, so that "saw" remains only for what Tenure has answered."""
    fresh = {(each.attempt, each.site, each.answer) for each in events if each.kind == "answered"}
    receipts = {each.answer for each in events if each.kind == "received"}
    shown = [each for each in events if each.kind != "saw" or (each.attempt, each.site, each.answer) not in fresh]
    shown = [each for each in shown if each.kind != "answered" or each.answer not in receipts]
    shown = [each for each in shown if each.kind not in ("called", "computed", "fell_back", "instead")]
    attempts = itertools.groupby(shown, lambda each: each.attempt)
    return "\n".join(f"{attempt}: {'; '.join(map(_format_event, group))}" for attempt, group in attempts)


def _format_event(event: Event) -> str:
    if event.kind in ("accepted", "declined"):
        return f"{event.kind.upper()} {event.function}: {event.answer.partition('. ')[0]}"
    call = f"{event.function}({', '.join(filter(None, event.call[1:]))})" if event.function else event.value
    return " ".join(filter(None, ["RECEIVED" if event.kind == "received" else event.kind, call, event.answer]))
