"""The kind of receiver behind a notification target.

Rules
  * The URL decides. A ``format`` in its fragment overrides the host and the path.
  * The core opens and resolves alerts by this classification, so a change to it needs a new feature level. For the
    same reason it does not use ``urllib``, whose results differ between Python versions.
"""

from __future__ import annotations

import re
from enum import StrEnum


class Receiver(StrEnum):
    GENERIC = "generic"  # also a target job
    SLACK = "slack"
    DISCORD = "discord"
    TEAMS = "teams"
    PAGERDUTY = "pagerduty"
    ALERTMANAGER = "alertmanager"


CHATS = (Receiver.SLACK, Receiver.DISCORD, Receiver.TEAMS)
PAGERS = (Receiver.PAGERDUTY, Receiver.ALERTMANAGER)

_NAMED = {each.value: each for each in Receiver}
# Each pattern matches a whole lowercase URL without its query and fragment.
_KNOWN = {
    Receiver.SLACK: r"https://hooks\.slack(-gov)?\.com(:443)?/services/.+",
    Receiver.DISCORD: r"https://(ptb\.|canary\.)?discord(app)?\.com(:443)?/api(/v[0-9]+)?/webhooks/[^/]+/[^/]+/?",
    Receiver.TEAMS: (
        r"https://[^/]+\.(webhook\.office\.com|logic\.azure\.com|api\.powerplatform\.com)(:443)?"
        r"/(webhookb2|workflows|powerautomate)/.+|https://outlook\.office(365)?\.com(:443)?/webhook/.+"
    ),
    Receiver.PAGERDUTY: r"https://events(\.eu)?\.pagerduty\.com(:443)?/v2/enqueue/?",
    Receiver.ALERTMANAGER: r"https?://[^/]+(/.*)?/api/v2/alerts/?",
}
_PATTERN = re.compile("|".join(f"(?P<{receiver}>{pattern})" for receiver, pattern in _KNOWN.items()))


def receiver_of(target: str) -> Receiver:
    if "://" not in target:
        return Receiver.GENERIC
    known = _PATTERN.fullmatch(target.partition("#")[0].partition("?")[0].lower())
    name = option_of(target, "format") or (known and known.lastgroup) or ""
    return _NAMED.get(name, Receiver.GENERIC)


def option_of(url: str, name: str) -> str:
    """Return an option from a fragment such as ``#format=pagerduty&routing_key=KEY``, or "" if it is missing."""
    options = (each.partition("=") for each in url.partition("#")[2].split("&"))
    return next((value for key, _, value in options if key == name), "")


def check_options(url: str) -> str:
    """Return the reason why the options of a webhook URL are invalid, or "" if they are valid."""
    if option_of(url, "format") not in ("", *_NAMED):
        return f"the format after '#' must be one of {', '.join(Receiver)}"
    if receiver_of(url) is Receiver.PAGERDUTY and not re.fullmatch(r"[0-9A-Za-z]{32}", option_of(url, "routing_key")):
        return "PagerDuty needs its integration key of 32 characters in the fragment, as in #routing_key=KEY"
    return ""
