"""Removes secrets from a notification, before any format reads or shortens it.

No pattern finds every secret in an error, so a message that leaves the cluster has only its class and place. Reasons
are masked, and so are errors for a target job.

A secret can be anywhere in a URL, under any name, so only the host stays. Tenure's own links are other fields.
"""

from __future__ import annotations

import json
import re
from typing import Any

from msgspec.structs import replace
from tenure._base.credentials import CALL_KEY, MASK, mask_error

from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.extensions.notifications.webhooks import TEXT_MAX, is_job
from sidecar.text.frozen.agent_text import class_of, split_agent_text
from sidecar.text.redacted import HIDDEN

# The slashes may be escaped, as in JSON. An apostrophe ends a URL only where it can close a quotation.
_URL = re.compile(r"""(?<![\w+])[\w+]+:\\?/\\?/(?!\\?/)((?:[^\s"'<>]|'(?![\s,)\]}]|[.:;]?(?:\s|\Z)))+)""")
_HOSTS = re.compile(r"(?:(?:[\w.-]+|\[[\da-fA-F:.]+\])(?::\d{1,5})?(?:,|\Z))+")
# The forms that `mask_error` leaves. In each, the secret follows the first group.
_OTHER_FORMS = [
    re.compile(pattern)
    for pattern in (
        CALL_KEY.pattern,
        r"""(\burl: /)[^\s"')]+""",  # urllib3 states the path apart from the host
        r"""((?<![\w./-])(?:[\w-]+\.)+[a-z]{2,}(?::\d+)?/)[^\s"')]+""",  # a URL without a scheme
        r"""([?&][\w.%\[\]-]{1,64}=)[^\s&"')]+""",  # a query without its URL
        r"""((?i:%3A%2F%2F))[^\s"')]+""",  # a URL that is percent-encoded
        r"""((?<![^\s"'=(])[\w.-]+:)[^\s"']{1,256}(?=@[\w(])""",  # user:password@host
        r"""((?<![\w-])(?:-u|--user)(?: |', ')'?[\w.@-]+:)[^\s"']+""",  # curl
        r"""('--[\w-]{0,40}(?:password|token|secret|key)', ')[^']+""",  # a list of arguments
        r"""((?i:passw(?:or)?d|secret|token|api[_-]?key)\\?["']?(?:: ?| ?= ?)\\?["'])[^"'\\]+""",  # quoted words
        r"""((?i:[a-z_]key|_pw|pass|pwd)["']?(?:=|: (?=["']))["']?|[a-z]Pass: )[^\s"';,&]+""",  # AccountKey=, DB_PASS=
        r"""(\b(?:mysql|mariadb)[^\n;|&]{0,200}?[\s'"]-p["']?)[^\s"',]+""",
        r"""(\b(?:sshpass|redis-cli|docker login)\b[^\n;|&]{0,200}?[\s'"]-[ap](?: ["']?|', '))(?!\d+\b)[^\s"']+""",
        r"(\beyJ)[\w-]+\.[\w.-]+",  # a JSON Web Token
    )
]


def without_credentials(row: Notification) -> Notification:
    facts = json.loads(row.facts or b"{}", object_hook=_mask_reason)
    named_error = facts.pop("named_error", "")
    row = replace(row, facts=json.dumps(facts).encode() if facts else b"")
    if is_job(row.target):
        return replace(row, reason=_mask(row.reason), error=_mask(row.error))
    reason, quoted = split_agent_text(row.reason)
    if quoted:
        reason += class_of(quoted) or HIDDEN
    error = (named_error or class_of(row.error) or "Error") if row.error else class_of(quoted)
    return replace(row, reason=_mask(reason), error=error)


def _mask_reason(facts: dict[str, Any]) -> dict[str, Any]:
    """Mask the reason that the author of a trigger or a change has given."""
    return facts | {"reason": _mask(facts["reason"])} if isinstance(facts.get("reason"), str) else facts


def _mask(text: str) -> str:
    if len(text) == TEXT_MAX:  # The core has cut it, and the start of a URL's credentials looks like a host.
        text = re.sub(r"://[^\s/]*\Z", "://", text)
    text = mask_error(_URL.sub(_host_of, text))
    for form in _OTHER_FORMS:
        text = form.sub(rf"\g<1>{MASK}", text)
    return text


def _host_of(url: re.Match[str]) -> str:
    """Return a URL's host and port, followed by the punctuation that ends it."""
    address = url[1].rstrip(".,;:!)}\\")
    authority = re.split(r"[/?#;\\]", address)[0]
    host = authority.rpartition("@")[2]
    # A password may contain an unescaped slash, so a later "@" can be the true end of the credentials.
    is_ambiguous = ":" in authority and "@" in address[len(authority) :]
    return (host if _HOSTS.fullmatch(host) and not is_ambiguous else MASK) + url[1][len(address) :]
