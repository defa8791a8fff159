"""Warnings about costs that cannot be counted exactly. Each is logged once per process."""

from __future__ import annotations

import logging
from functools import lru_cache

log = logging.getLogger("tenure")


@lru_cache(maxsize=1024)
def warn_once(text: str, *arguments: str | None) -> None:
    log.warning(text, *arguments)
