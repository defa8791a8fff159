"""Judges the error response of a web route like an error that the route has raised. Its caller still gets it."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any

from tenure._durable.calls import Call
from tenure._durable.idempotency import EffectOptions
from tenure._inspection.codec.route_responses import route_status_of


class ErrorStatus(Exception):
    """A route's own status does not show how far its work got, so this proves no rejection."""

    def __init__(self, status_code: int, value: object) -> None:
        super().__init__(f"the function has answered with the HTTP status {status_code}")
        self.status_code = status_code
        self.value = value


@dataclass(frozen=True, slots=True)
class RouteOptions(EffectOptions):
    # The arguments that are responses without a status yet. FastAPI passes one, for the route to fill in.
    blanks: tuple[object, ...] = ()

    @classmethod
    def of_call(cls, options: EffectOptions, function: functools.partial[Any]) -> RouteOptions:
        arguments = (*function.args, *function.keywords.values())
        blanks = (each for each in arguments if hasattr(type(each), "headers") and not route_status_of(each))
        return cls(options.serializer, options.owner_loss, options.policy, blanks=tuple(blanks))

    def error_in(self, value: object, call: Call | None) -> BaseException | None:
        status = next(filter(None, map(route_status_of, (value, *self.blanks))), 0)
        return ErrorStatus(status, value) if status >= 400 else EffectOptions.error_in(self, value, call)
