"""Messages for Discord's webhooks."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import urlsplit

from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.duties.formats.decisions import decision_lines
from sidecar.duties.formats.escaping import escape_markdown
from sidecar.duties.formats.wording import Sender, describe, join_fitting, links

CONTENT_MAX = 2_000
LINKS_MAX = 1_200
SUPPRESS_EMBEDS = 1 << 2


def body(rows: Sequence[Notification], sender: Sender) -> object:
    linked = (f" [{label}](<{url}>)" for label, url in links(rows, sender).items())
    # The lines for deciding a request are never shortened, so the links must leave space for them.
    footer = join_fitting(linked, LINKS_MAX - sum(map(len, decision_lines(rows, escape_markdown))))
    first, *rest = describe(rows, escape_markdown, CONTENT_MAX - len(footer))
    return {"content": "\n".join([first + footer, *rest]), "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS}


def confirmed(url: str) -> str:
    """Add ``wait=true`` to the URL. Without it, Discord reports success for a message that it has not saved."""
    parts = urlsplit(url)
    kept = [each for each in parts.query.split("&") if each and not each.startswith("wait=")]
    return parts._replace(query="&".join([*kept, "wait=true"])).geturl()
