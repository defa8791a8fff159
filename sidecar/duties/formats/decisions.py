"""The lines of an approval message that identify the request and show how to decide it. They are never shortened."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence

from sidecar.core.extensions.notifications.notifications import NEEDS_APPROVAL, Notification
from sidecar.core.extensions.notifications.receivers import PAGERS, receiver_of
from sidecar.duties.approval_links import UNTRUSTED, why_no_link
from sidecar.duties.formats.escaping import label_command


def command(verb: str, tenant: str, name: str) -> str:
    end_of_options = "-- " if tenant.startswith("-") else ""  # The name would otherwise be read as an option.
    return f"tenure approval {verb} {end_of_options}{tenant}/{name}"


def decision_lines(rows: Sequence[Notification], escape: Callable[[str], str], code: str = "`") -> list[str]:
    """Return the escaped lines for the last request among ``rows``, if there is one."""
    row = next((each for each in reversed(rows) if each.what == NEEDS_APPROVAL), None)
    if row is None:
        return []
    return [label_command(label, text, escape, code) for label, text in _steps(row)]


def _steps(row: Notification) -> Iterator[tuple[str, str]]:
    """Yield each line as a label and the id or command to copy. If the message has no link, explain how to get one."""
    yield "Request ID: ", row.approval
    yield "Approve: ", command("approve", row.tenant, row.approval)
    yield "Reject: ", command("reject", row.tenant, row.approval)
    is_pager = receiver_of(row.target) in PAGERS
    if is_pager:  # One alert can stand for several requests.
        yield "All open requests: ", f"tenure approval ls --tenant={row.tenant}"

    # A pager's notification has no approval facts to read the reason from.
    why = why_no_link(row.target, page_url="") if is_pager else json.loads(row.facts or b"{}").get("no_link_reason")
    if not why:
        return
    label = f"This message has no approval link, because {why}. An operator can create one: "
    yield label, command("link", row.tenant, row.approval)
    if UNTRUSTED in why:
        # A job name with special characters could need quoting or end the code span, so it gets a placeholder.
        job = row.job if re.fullmatch(r"[\w.-]+", row.job, re.ASCII) else "JOB"
        yield "To trust this webhook, with its whole address as URL: ", f"{command('trust', row.tenant, job)} URL"
