"""The objects and the data in which a generated call gets its inputs."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import Any

import tenure

from chaos.handlers.trees import Shape

LIST_ITEMS = 320
NESTED_DEPTH = 12

# Released clients up to 0.10.0 have no marks.
data: Any = getattr(tenure, "data", lambda cls: cls)
resource: Any = getattr(tenure, "resource", lambda cls: cls)


@dataclass(frozen=True)
class Part:
    inner: object


def build_fields(amount: int, shape: Shape) -> dict[str, object]:
    """Return fields that differ for each amount, but only in the place that the shape names."""
    match shape:
        case "private":
            return {"_amount": amount}
        case "list":
            return {"amounts": [*range(LIST_ITEMS), amount, 0]}
        case "float":
            return {"rate": 1 + amount / 10**9}
        case "credential":
            return {"token": f"voucher-{amount}"}
        case "nested":
            part = Part(amount)
            for _ in range(NESTED_DEPTH):
                part = Part(part)
            return {"order": part}
    return {"amount": amount}


def build_argument(amount: int, shape: Shape) -> object:
    return build_fields(amount, shape) if shape else amount


@data
class Customer:
    def __init__(self, amount: int, shape: Shape) -> None:
        vars(self).update(build_fields(amount, shape))
        self.total = 0


@data
class Api:
    def __init__(self, customer: str) -> None:
        self.customer = customer


@resource
class OpaqueApi:
    def __init__(self, customer: str) -> None:
        self._lock = threading.Lock()
        self._authorize = lambda: customer
