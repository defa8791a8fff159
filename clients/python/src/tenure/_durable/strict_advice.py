"""The warning for an agent that does not pass ``strict``.

It is logged once per process and agent name, because an agent has a connection for each event loop, and a program may
open a client for each request.
"""

from __future__ import annotations

import logging

from tenure._session.connection.connection import Options

log = logging.getLogger("tenure")

_first_calls: dict[str, object] = {}


def advise_strict(options: Options) -> None:
    call = object()
    # ``setdefault`` is atomic, so only one of several threads logs.
    if options.omits_strict and _first_calls.setdefault(options.info.agent, call) is call:
        log.warning(
            "agent %r does not set strict, so a crash or a retry can repeat or lose work, such as a payment, without "
            "an error. Pass strict=True to Agent or connect, after the steps in "
            "docs/guide/steps-and-effects.md#without-strict. To keep this behaviour without the warning, pass "
            "strict=False",
            options.info.agent,
        )
