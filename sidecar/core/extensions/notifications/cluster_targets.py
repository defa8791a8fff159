"""Addresses the notifications about the cluster itself, which belong to no tenant.

They go to the fleet's default ``on_failure`` URL, or without one to that of each tenant. A job is never a target.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.extensions.notifications.webhooks import Notifications, is_job
from sidecar.core.jobs.specification import WebhookTargets


def build(what: str, reason: str, wall_ms: int, since_wall_ms: int) -> Notification:
    """Return a notification that still lacks its target."""
    return Notification(
        number=0,
        target="",
        what=what,
        tenant="",
        job="",
        owner="",
        runbook_url="",
        wall_ms=wall_ms,
        since_ms=since_wall_ms,
        due_ms=0,
        reason=reason,
    )


def list_failure_urls(notifier: Notifications) -> list[str]:
    return list(dict.fromkeys(each.on_failure for each in _list_defaults(notifier)))


def announce_end(notifier: Notifications, ending: Notification) -> None:
    """Send ``ending`` to each ``on_recovery`` URL, and resolve its alert in pagers."""
    for target in dict.fromkeys(each.on_recovery for each in _list_defaults(notifier)):
        if not is_job(target):
            notifier.add(replace(ending, target=target))
    notifier.end_alerts(ending)


def _list_defaults(notifier: Notifications) -> list[WebhookTargets]:
    has_fleet_url = not is_job(notifier.defaults_of("").on_failure)
    found = map(notifier.defaults_of, [""] if has_fleet_url else sorted(notifier.scopes))
    return [each for each in found if not is_job(each.on_failure)]
