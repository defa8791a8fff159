"""Messages for Slack's incoming webhooks. They use only ``text``, which Slack-compatible receivers also read."""

from __future__ import annotations

from collections.abc import Sequence

from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.duties.formats.escaping import escape_slack
from sidecar.duties.formats.wording import Sender, describe, join_fitting, links

TEXT_MAX = 4_000
LINKS_MAX = 2_500


def body(rows: Sequence[Notification], sender: Sender) -> object:
    linked = (f" <{url.replace('&', '&amp;')}|{label}>" for label, url in links(rows, sender).items())
    footer = join_fitting(linked, LINKS_MAX)
    first, *rest = describe(rows, escape_slack, TEXT_MAX - len(footer))
    return {"text": "\n".join([first + footer, *rest]), "unfurl_links": False, "unfurl_media": False}
