"""Warnings that are logged once per process, such as those about costs that cannot be counted exactly."""

from __future__ import annotations

import logging
from functools import lru_cache

log = logging.getLogger("tenure")


@lru_cache(maxsize=1024)
def warn_once(text: str, *arguments: str | None) -> None:
    log.warning(text, *arguments)
