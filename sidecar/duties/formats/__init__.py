"""The message formats of notifications, one file for each kind of receiver.

``render`` turns notifications for one URL into a message. ``render_test`` returns the messages of a test.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from sidecar.core.extensions.notifications.notifications import RECOVERED, Notification
from sidecar.core.extensions.notifications.receivers import Receiver, receiver_of
from sidecar.duties.formats import alertmanager, discord, generic, pagerduty, slack, teams
from sidecar.duties.formats.masking import without_credentials
from sidecar.duties.formats.wording import TEST
from sidecar.duties.formats.wording import Sender as Sender
from sidecar.duties.webhooks import Message

_BODIES: dict[Receiver, Callable[[Sequence[Notification], Sender], object]] = {
    Receiver.SLACK: slack.body,
    Receiver.DISCORD: discord.body,
    Receiver.TEAMS: teams.body,
    Receiver.PAGERDUTY: pagerduty.body,
    Receiver.ALERTMANAGER: alertmanager.body,
}


def render(rows: Sequence[Notification], sender: Sender) -> Message:
    """Return one message for notifications that have the same URL, oldest first.

    The generic format takes one notification, and PagerDuty those of one alert. A job takes the generic format.
    """
    rows = [without_credentials(row) for row in rows]
    url = rows[0].target
    name = generic.message_id(rows[-1])
    receiver = receiver_of(url)
    if receiver is Receiver.GENERIC:
        (row,) = rows
        return Message(name, url, generic.encode_payload(row, sender.page_url), signed=True)
    url = discord.confirmed(url) if receiver is Receiver.DISCORD else url
    # Alertmanager gets each resolution a second time, in case its clock is behind (alertmanager.py).
    ended = alertmanager.backdated_resolutions(rows, sender) if receiver is Receiver.ALERTMANAGER else []
    body = _encode(_BODIES[receiver](rows, sender))
    return Message(name, url, body, signed=False, follow_up=_encode(ended) if ended else b"")


def _encode(body: object) -> bytes:
    return json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()


def render_test(url: str, tenant: str, job: str, reason: str, sender: Sender) -> list[Message]:
    """Return the messages of a test, which must be sent in order. They leave no alert open. ``job`` may be empty."""
    now_ms = sender.wall_ms
    blank = Notification(
        number=0,
        target=url,
        what=TEST,
        tenant=tenant,
        job=job,
        owner="",
        runbook_url="",
        wall_ms=now_ms,
        since_ms=now_ms,
        due_ms=now_ms,
    )
    rows = [replace(blank, reason=reason)]
    if receiver_of(url) is Receiver.PAGERDUTY:
        rows.append(replace(blank, what=RECOVERED, ends=TEST))
    return [render([row], sender) for row in rows]
