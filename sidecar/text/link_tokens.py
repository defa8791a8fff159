"""The names that mark the access token of a dashboard link.

Such a token ends up in browsers and chat messages, so it may not create other credentials. The mark is the name because
release 0.2.0 named these tokens in the same way, and stored nothing else that identifies them.
"""

from __future__ import annotations

import re
import secrets


def generate_link_name() -> str:
    return f"page-{secrets.token_hex(4)}"


def is_link_name(name: str) -> bool:
    return re.fullmatch("dev-page|page-[0-9a-f]{8}", name) is not None
