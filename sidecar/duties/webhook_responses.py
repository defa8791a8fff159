"""Interprets a receiver's response: success, the wait that it asks for, and an error message.

Agents can choose a webhook's URL and read its delivery errors, and a tenant must not learn the fleet's URLs. So an
error message never quotes the response. It names the status, and a cause only if that is a known one.
"""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass, field
from datetime import UTC
from typing import Any

from sidecar.duties.http_client import Response, describe_status

RETRY_AFTER_MAX_MS = 3_600_000
EXCERPT_MAX = 300

# Plain-text bodies of Slack's incoming webhooks and of PagerDuty.
_KNOWN_BODIES = frozenset({
    "action_prohibited", "channel_is_archived", "channel_not_found", "invalid_blocks", "invalid_payload",
    "invalid_token", "no_active_hooks", "no_service", "no_service_id", "no_team", "no_text",
    "posting_to_general_channel_denied", "rate_limited", "rollup_error", "team_disabled", "too_many_attachments",
    "user_not_found", "Invalid routing key",
})  # fmt: skip
_DISCORD_DELETED = 10015
_DISCORD_CODES = {
    10003: "unknown channel",
    _DISCORD_DELETED: "unknown webhook",
    50006: "empty message",
    50027: "invalid webhook token",
    50035: "invalid form body",
}
# The connectors of Teams report a failure in the body of a 200 response.
_TEAMS_FAILURE = re.compile(
    r"(?:Webhook message delivery failed with error: )?Microsoft Teams endpoint returned HTTP error ([45]\d\d)"
)


@dataclass(frozen=True)
class Attempt:
    """The result of one delivery attempt."""

    error: str = ""  # empty if the receiver accepted the message
    retry_after_ms: int = 0  # the wait that the receiver asked for, if it rejected the message
    gone: bool = False  # The receiver wants no further attempts.
    in_doubt: bool = False  # The message was sent, but no valid response arrived.
    # The receiver is up, so the cause may lie in this message.
    rejected: bool = field(default=False, compare=False)
    # The start of a rejection's body. It may contain secrets, so it must not be stored or logged.
    excerpt: str = field(default="", repr=False, compare=False)


def interpret(response: Response, now_wall_ms: int) -> Attempt:
    status = response.status
    text = response.body.decode(errors="replace").strip()
    if 200 <= status < 300:
        # Teams reports a failure, with its real status, in the body of a successful response.
        teams_failure = _TEAMS_FAILURE.match(text)
        if teams_failure is None:
            return Attempt()
        status = int(teams_failure[1])

    fields = _json_object(text)
    discord_code = fields["code"] if isinstance(fields.get("code"), int) else 0
    cause = text if text in _KNOWN_BODIES else _DISCORD_CODES.get(discord_code, "")
    if 300 <= status < 400:
        cause = "redirects are not followed"
    elif status == 401 and "www-authenticate" in response.headers and not cause:
        cause = "check the credentials for this URL in the file hooks_key"
    error = f"the answer was {describe_status(status)}"
    if cause:
        error += f": {cause}"
    return Attempt(
        error=error,
        retry_after_ms=_retry_after_ms(response, fields, now_wall_ms),
        gone=status == 410 or (status, discord_code) == (404, _DISCORD_DELETED),
        # These statuses may be caused by this message. A timeout, a rate limit or a gateway's error is not.
        rejected=400 <= status <= 500 and status not in (408, 429),
        excerpt="".join(each if each.isprintable() else " " for each in text[:EXCERPT_MAX]),
    )


def _json_object(text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def _retry_after_ms(response: Response, fields: dict[str, Any], now_wall_ms: int) -> int:
    """Return the wait in the header Retry-After, or else in Discord's field ``retry_after``. Return 0 for none."""
    value = response.headers.get("retry-after") or str(fields.get("retry_after", ""))
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        wait_ms = float(value) * 1_000
    elif until_ms := _parse_date_ms(value):
        # Prefer the receiver's own current time, so that an offset between the two clocks does not matter.
        sent_ms = _parse_date_ms(response.headers.get("date", "")) or now_wall_ms
        wait_ms = until_ms - sent_ms
    else:
        return 0
    return math.ceil(max(0, min(wait_ms, RETRY_AFTER_MAX_MS)))


def _parse_date_ms(text: str) -> int:
    if not text:
        return 0
    from email.utils import parsedate_to_datetime  # Most sidecars never need this package, and it costs memory.

    try:
        date = parsedate_to_datetime(text)
        return int(date.replace(tzinfo=date.tzinfo or UTC).timestamp() * 1_000)
    except (ValueError, OverflowError):
        return 0
