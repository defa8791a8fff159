"""Stand-ins for chats and PagerDuty. Each fails on a body that breaks its service's documented format."""

from __future__ import annotations

import json
import re
from datetime import datetime
from typing import Any

ROUTING_KEY = "0123456789abcdef" * 2
# Text that a chat would turn into a link, a mention or an emoji by itself.
AUTOMATIC = re.compile(r"\w://|mailto:\w|\w\.[a-z]{2,}|[@#]\w|:[a-z_]+:|\d+\.\d+\.\d+\.\d+")
# A command in a code span, which chats show literally.
COMMAND = re.compile(r"(?<=: )`(tenure [\w ./:,'+=-]+)`")


def read_slack(body: bytes) -> tuple[str, list[str]]:
    """Return the text without its links, and the links."""
    text = json.loads(body)["text"]
    assert 0 < len(text) <= 4_000
    link = r"<(https?://[^<>|\s]+)\|[\w ()]+>"
    shown = re.sub(link, "", text)
    plain = COMMAND.sub("", shown)
    assert not re.search(r"[<>*~`]|&(?!amp;|lt;|gt;)|\b_|_\b|\]\(", plain), plain
    assert not AUTOMATIC.search(plain), plain
    return COMMAND.sub(r"\1", shown), re.findall(link, text)


def read_discord(body: bytes) -> tuple[str, list[str]]:
    message = json.loads(body)
    content = message["content"]
    assert 0 < len(content.encode("utf-16-le")) // 2 <= 2_000
    assert (message["allowed_mentions"], message["flags"]) == ({"parse": []}, 4)
    link = r"(?<!\\)\[[\w ()]+\]\(<(https?://[^<>()\s]+)>\)"
    shown = re.sub(link, "", content)
    plain = COMMAND.sub("", shown)
    assert not re.search(r"[\\*_~`|<>\[\]]|^[#>-]", re.sub(r"\\.", "", plain), re.MULTILINE), plain
    assert not AUTOMATIC.search(plain), plain
    return re.sub(r"\\(.)", r"\1", COMMAND.sub(r"\1", shown)), re.findall(link, content)


def read_teams(body: bytes) -> tuple[str, list[str]]:
    message = json.loads(body)
    (attachment,) = message["attachments"]
    card = attachment["content"]
    assert len(body) <= 28_000 and message["type"] == "message"
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert (card["type"], card["version"]) == ("AdaptiveCard", "1.2")
    assert {block["type"] for block in card["body"]} == {"RichTextBlock"}, "other blocks are read as Markdown"
    plain = "\n".join(run["text"] for block in card["body"] for run in block["inlines"])
    assert not AUTOMATIC.search(plain) and "{{" not in plain and "<at>" not in plain, plain
    assert all(action["type"] == "Action.OpenUrl" and action["title"] for action in card["actions"])
    return plain, [action["url"] for action in card["actions"]]


CHATS = {"slack": read_slack, "discord": read_discord, "teams": read_teams}


class PagerDuty:
    """Keeps the open alerts. ``pages`` has the summary of each alert that was opened."""

    def __init__(self) -> None:
        self.open: dict[str, dict[str, Any]] = {}
        self.pages: list[str] = []

    def receive(self, body: bytes) -> None:
        event = json.loads(body)
        key = event["dedup_key"]
        assert len(body) <= 512_000 and event["routing_key"] == ROUTING_KEY and 0 < len(key) <= 255
        if event["event_action"] == "resolve":
            self.open.pop(key, None)
            return
        payload = event["payload"]
        assert event["event_action"] == "trigger" and 0 < len(payload["summary"]) <= 1_024 and payload["source"]
        assert payload["severity"] in ("critical", "error", "warning", "info")
        assert datetime.fromisoformat(payload["timestamp"]).tzinfo and isinstance(payload["custom_details"], dict)
        assert all(link["href"].startswith("http") for link in event["links"])
        assert not AUTOMATIC.search(payload["summary"]), payload["summary"]
        if key not in self.open:
            self.pages.append(payload["summary"])
        self.open[key] = event
