"""The kind of receiver behind a notification target.

Rules
  * The URL decides. A ``format`` in its fragment overrides the host and the path.
  * The core opens and resolves alerts by this classification, so a change to it needs a new feature level. For the
    same reason it does not use ``urllib``, whose results differ between Python versions.
"""

from __future__ import annotations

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
_SLACK_HOSTS = ("hooks.slack.com", "hooks.slack-gov.com")
_DISCORD_HOSTS = ("discord.com", "discordapp.com")
_TEAMS_DOMAINS = (".webhook.office.com", ".logic.azure.com", ".api.powerplatform.com")
_TEAMS_OLD_HOSTS = ("outlook.office.com", "outlook.office365.com")
_PAGERDUTY_HOSTS = ("events.pagerduty.com", "events.eu.pagerduty.com")
ROUTING_KEY_LENGTH = 32


def receiver_of(target: str) -> Receiver:
    is_job_name = "://" not in target
    if is_job_name:
        return Receiver.GENERIC
    if name := option_of(target, "format"):
        return _NAMED.get(name, Receiver.GENERIC)

    host, path = _host_and_path(target)
    if host in _SLACK_HOSTS and path[:1] == ["services"]:
        return Receiver.SLACK
    is_discord_host = host.removeprefix("ptb.").removeprefix("canary.") in _DISCORD_HOSTS
    # The path must end in /webhooks/ID/TOKEN. A further segment, such as /github, selects another format.
    if is_discord_host and path[-3:-2] == ["webhooks"]:
        return Receiver.DISCORD
    is_old_teams = host in _TEAMS_OLD_HOSTS and path[:1] == ["webhook"]
    if host.endswith(_TEAMS_DOMAINS) or is_old_teams:
        return Receiver.TEAMS
    if host in _PAGERDUTY_HOSTS and path == ["v2", "enqueue"]:
        return Receiver.PAGERDUTY
    return Receiver.ALERTMANAGER if path[-3:] == ["api", "v2", "alerts"] else Receiver.GENERIC


def _host_and_path(url: str) -> tuple[str, list[str]]:
    """Return a URL's host without the HTTPS port, and the segments of its path, all in lower case."""
    without_fragment, _, _ = url.partition("#")
    without_query, _, _ = without_fragment.partition("?")
    _, _, address = without_query.partition("://")
    host, *path = address.lower().rstrip("/").split("/")
    return host.removesuffix(":443"), path


def _parse_options(url: str) -> dict[str, str]:
    """Return the options in a URL's fragment. Of several with one name, the first counts."""
    _, _, fragment = url.partition("#")
    options: dict[str, str] = {}
    for option in fragment.split("&"):
        name, _, value = option.partition("=")
        options.setdefault(name, value)
    return options


def option_of(url: str, name: str) -> str:
    """Return an option from a fragment such as ``#format=pagerduty&routing_key=KEY``, or "" if it is missing."""
    return _parse_options(url).get(name, "")


def has_unknown_options(url: str) -> bool:
    """Return whether the URL's fragment has options other than ``format`` and ``routing_key``. They are ignored."""
    return any(name not in ("", "format", "routing_key") for name in _parse_options(url))


def check_options(url: str) -> str:
    """Return the reason why the options of a webhook URL are invalid, or "" if they are valid."""
    if option_of(url, "format") not in ("", *_NAMED):
        return f"the format after '#' must be one of {', '.join(Receiver)}"
    if receiver_of(url) is Receiver.PAGERDUTY and len(option_of(url, "routing_key")) != ROUTING_KEY_LENGTH:
        return "PagerDuty needs its integration key of 32 characters in the fragment, as in #routing_key=KEY"
    return ""
