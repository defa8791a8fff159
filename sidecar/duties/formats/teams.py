"""Adaptive Cards for Microsoft Teams. Workflows and the older connectors accept the same envelope."""

from __future__ import annotations

from collections.abc import Sequence

from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.duties.formats.escaping import break_links
from sidecar.duties.formats.wording import Sender, describe, links

# With the links, this stays below the 28 KB that Teams accepts.
TEXT_MAX = 4_000


def body(rows: Sequence[Notification], sender: Sender) -> object:
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        # Unlike a TextBlock, a TextRun is not read as Markdown.
        "body": [
            {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]}
            for line in describe(rows, _escape, TEXT_MAX, code="")
        ],
        "actions": [
            {"type": "Action.OpenUrl", "title": label, "url": url} for label, url in links(rows, sender).items()
        ],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


def _escape(text: str) -> str:
    """Break links, and also tags and the card's {{DATE()}} and {{TIME()}} functions."""
    return break_links(text).replace("{{", "{\u200b{").replace("<", "<\u200b")
