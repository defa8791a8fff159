"""The sentences and links that all formats share. The results are plain text, which each format must escape.

A *subject* is what a notification is about, such as a job or a budget. Its *story* is the sequence of its events.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby
from urllib.parse import quote

from sidecar.core.extensions.approvals.actions import NOTIFIED_MAX
from sidecar.core.extensions.notifications import notifications as kinds
from sidecar.core.extensions.notifications.notifications import Notification, Subject
from sidecar.core.jobs.reasons import Why, parse
from sidecar.duties.formats.advice import DETAILED_MAX, describe_advice, is_call_held, remedy_lines
from sidecar.duties.formats.decisions import decision_lines
from sidecar.text import brief_errors
from sidecar.text.display import pluralize
from sidecar.text.frozen.stored import without_advice, without_command
from sidecar.text.money import round_quoted
from sidecar.text.reasons import in_words

TEST = "test"
NAME_MAX = 150
CAUSE_MAX = 300
ARGUMENTS_MAX = 600
ADVICE_MAX = 600
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# The phrase for one subject, and for several.
_PHRASES = {
    kinds.FAILED: ("failed", "failed"),
    kinds.NEEDS_REVIEW: ("has an occurrence held for review", "have occurrences held for review"),
    kinds.MISSED: ("missed a run", "missed a run"),
    kinds.LATE: ("is late", "are late"),
    kinds.HELD: ("is blocked", "are blocked"),
    kinds.RECOVERED: ("recovered", "recovered"),
    kinds.NEEDS_APPROVAL: ("needs approval", "need approval"),
    kinds.BUDGET_WARNING: ("is nearly exhausted", "are nearly exhausted"),
    kinds.BUDGET_EXHAUSTED: ("is exhausted", "are exhausted"),
    kinds.BUDGET_RECOVERED: ("has capacity again", "have capacity again"),
    kinds.NO_LEADER: ("has no leader", "have no leader"),
    kinds.STALLED: ("has a stalled leader", "have a stalled leader"),
    kinds.FAILING: ("is failing", "are failing"),
    kinds.EXPIRING: ("expires soon", "expire soon"),
    kinds.EXPIRED: ("has expired", "have expired"),
    kinds.UNAVAILABLE: ("is unavailable", "are unavailable"),
    kinds.IN_DOUBT: ("has keys in doubt", "have keys in doubt"),
}


@dataclass(frozen=True)
class Sender:
    """The cluster that sends a message, and the time at which it does."""

    wall_ms: int
    page_url: str = ""  # the dashboard's public URL
    cluster: str = ""  # the cluster id, which keeps apart the alerts of clusters that share a pager


def iso(wall_ms: int) -> str:
    return (_EPOCH + timedelta(milliseconds=wall_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def shorten(text: str, most: int) -> str:
    """Return the text as one line of at most ``most`` characters, without control characters."""
    printable = "".join(each if each.isprintable() else " " for each in text)
    line = " ".join(printable.split())
    return line if len(line) <= most else f"{line[: most - 1]}…"


def cause_of(row: Notification) -> str:
    """Return a notification's reason and error as one short phrase without advice, or "" if it has no cause."""
    if row.what == kinds.LATE:
        return f"no success by {_EPOCH + timedelta(milliseconds=row.due_ms):%Y-%m-%d %H:%M} UTC"
    if row.node:
        return shorten(without_advice(row.reason), CAUSE_MAX)
    if row.what == kinds.RECOVERED and not row.election:
        return ""
    reason = round_quoted(without_advice(row.reason))
    error = round_quoted(without_command(without_advice(row.error)))
    if row.event in (kinds.FAILED, kinds.MISSED):
        reason = "" if is_call_held(row) else in_words(reason)
    if row.what == kinds.HELD:
        parsed = parse(reason)
        if parsed.why is Why.KEY_FORMAT:
            reason = parsed.detail  # Omit this reason code, which unlike "budget" or "limit" means nothing to users.
    if error in reason:
        error = ""
    # Each part is shortened by itself, so that a long reason cannot push out the error.
    reason = brief_errors.shorten(reason, CAUSE_MAX // 2 if error else CAUSE_MAX)
    error = brief_errors.shorten(error, CAUSE_MAX - len(reason))
    return ": ".join(shorten(part, CAUSE_MAX) for part in (reason, error) if part)


def name_of(row: Notification) -> str:
    if row.is_certificate:
        return "Tenure"
    return shorten("/".join(filter(None, (row.tenant, row.budget or row.election or row.node or row.job))), NAME_MAX)


def headline(rows: Sequence[Notification]) -> str:
    """Return one line about the notifications of one job or budget: what happened, the cause and the owner."""
    last = rows[-1]
    if last.what == TEST:
        line = "Test message from Tenure" + (f" for {name_of(last)}" if last.job else "")
    elif last.is_certificate:
        line = "Tenure's certificates were renewed" if last.is_ending else f"A certificate of Tenure {_story([last])}"
    elif last.node:
        was_removed = last.is_ending and last.reason
        line = f"Tenure's voter {name_of(last)} {'needs no more attention' if was_removed else _story(rows)}"
    elif last.is_about_keys:
        line = (
            f"Tenant {name_of(last)} has {'no more keys' if last.is_ending else pluralize(last.count, 'key')} in doubt"
        )
    elif last.is_about_family:
        line = f"{'Election family' if rows[0].is_ending else 'An election of'} {name_of(last)} {_story(rows)}"
    else:
        line = f"{_noun(last).capitalize()} {name_of(last)} {_story(rows)}"

    causes = filter(None, map(cause_of, reversed(rows)))
    latest_cause = next(causes, "").rstrip(".")
    if not latest_cause:
        line += "."
    elif cause_of(last):
        line += f": {latest_cause}."
    else:
        # The last event, such as a recovery, has no cause of its own.
        line += f". The cause was: {latest_cause}."
    if last.owner:
        line += f" Owner: {shorten(last.owner, NAME_MAX)}."
    return line + _time(last.wall_ms)


def advice_lines(rows: Sequence[Notification]) -> list[str]:
    advice = describe_advice(rows)
    return [shorten(advice, ADVICE_MAX)] if advice else []


def _time(wall_ms: int) -> str:
    return f" Time: {_EPOCH + timedelta(milliseconds=wall_ms):%H:%M} UTC."


def _noun(row: Notification) -> str:
    if row.is_certificate:
        return "certificate"
    if row.is_about_keys:
        return "tenant"
    if row.node:
        return "voter"
    if row.election:
        return "election"
    return "budget" if row.budget else "job"


def _story(rows: Sequence[Notification]) -> str:
    """Return the events in order, such as "failed (3 times), then recovered". A long story loses its middle."""
    steps = []
    for what, same in groupby(rows, lambda row: row.what):
        times = sum(row.times - row.times_sent for row in same)  # only the events that were not reported yet
        singular, _ = _PHRASES[what]
        steps.append(singular + (f" ({times} times)" if times > 1 else ""))
    if len(steps) > 4:
        first, *middle, second_last, last = steps
        steps = [first, f"changed {len(middle)} times", second_last, last]
    return ", then ".join(steps)


def by_subject(rows: Sequence[Notification]) -> list[list[Notification]]:
    subjects: dict[Subject, list[Notification]] = {}
    for row in rows:
        subjects.setdefault(row.subject, []).append(row)
    return list(subjects.values())


def describe(rows: Sequence[Notification], escape: Callable[[str], str], most: int, code: str = "`") -> list[str]:
    """Return the escaped lines of a message. Together they take at most ``most`` UTF-16 code units.

    The first line is complete by itself. The lines with commands stay whole, and the others get equal parts of
    the remaining space, as far as they need it. ``code`` is the format's mark for literal text.
    """
    decision = decision_lines(rows, escape, code)
    remedies = remedy_lines(rows, escape, code)
    most -= sum(length(line) + 1 for line in (*decision, *remedies))

    subjects = by_subject(rows)
    if len(subjects) <= DETAILED_MAX:
        lines: list[str] = []
        for story in subjects:
            lines.append(headline(story))
            lines += advice_lines([story[-1]])
        lines += _approval_facts(rows[-1])
    else:
        lines = _summarize(subjects)

    _fit_lines(lines, escape, most)
    return [lines[0], *decision, *lines[1:], *remedies]


def _fit_lines(lines: list[str], escape: Callable[[str], str], most: int) -> None:
    """Escape and shorten the lines in place, so that together they take at most ``most`` UTF-16 code units."""
    # The shortest line goes first, so that longer ones get the space that it does not need.
    shortest_first = sorted(range(len(lines)), key=lambda at: len(lines[at]))
    for done, at in enumerate(shortest_first):
        equal_part = most // (len(lines) - done)
        lines[at] = _fit(lines[at], escape, equal_part - 1)  # The line break takes one unit.
        most -= length(lines[at]) + 1


def length(text: str) -> int:
    """Return the length in UTF-16 code units, which is the strictest way in which a receiver counts characters."""
    return len(text.encode("utf-16-le")) // 2


def _fit(line: str, escape: Callable[[str], str], most: int) -> str:
    """Return the escaped line, shortened to at most ``most`` UTF-16 code units."""
    kept = most
    while True:
        escaped = escape(shorten(line, kept))
        size = length(escaped)
        if size <= most or kept <= 1:
            return escaped
        # Escaping adds characters, so cut the plain text in proportion to the excess and try again.
        kept = max(1, min(kept, len(line)) * most // size)


def _summarize(subjects: Sequence[Sequence[Notification]]) -> list[str]:
    """Return a line with counts, causes and owners, and a list of names for each outcome."""
    # An outcome is a noun with the first and the last event, such as ("job", ("failed", "recovered")).
    outcomes: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for each in subjects:
        first = each[0]
        last = each[-1]
        story = tuple(dict.fromkeys((first.what, last.what)))
        outcomes.setdefault((_noun(last), story), []).append(name_of(last))
    counts = []
    for (noun, story), names in outcomes.items():
        counts.append(_describe_outcome(len(names), noun, story))

    causes = Counter(filter(None, (cause_of(row) for each in subjects for row in each)))
    owners = Counter(shorten(each[-1].owner, NAME_MAX) for each in subjects if each[-1].owner)
    latest = [each[-1] for each in subjects]
    first_line = "; ".join(counts) + "."
    first_line += _most_common("Cause", causes, most=1) + _most_common("Owner", owners, most=5)
    first_line += _time(max(row.wall_ms for row in latest))
    lists = (f"{count}: {', '.join(names)}" for count, names in zip(counts, outcomes.values(), strict=True))
    return [first_line, *lists, *advice_lines(latest)]


def _describe_outcome(count: int, noun: str, story: Sequence[str]) -> str:
    """Return a phrase such as "5 jobs failed, then recovered"."""
    phrases = [_PHRASES[what] for what in story]
    if count > 1:
        return f"{count} {noun}s " + ", then ".join(plural for _, plural in phrases)
    return f"{count} {noun} " + ", then ".join(singular for singular, _ in phrases)


def _most_common(label: str, counts: Counter[str], most: int) -> str:
    """Return the ``most`` commonest texts as in " Owner: ann, bob (and 2 more).", or "" if there are none."""
    if not counts:
        return ""
    others = f" (and {len(counts) - most} more)" if len(counts) > most else ""
    return f" {label}: {', '.join(text for text, _ in counts.most_common(most)).rstrip('.')}{others}."


def _approval_facts(row: Notification) -> list[str]:
    """Return the lines that show an approver what a request is about."""
    facts = json.loads(row.facts or b"{}")
    lines = [f"Warning: {warning}" for warning in facts.get("warnings", ())]
    if facts.get("changes"):
        lines.append(f"Changed: {', '.join(change['field'] for change in facts['changes'])}")
    if facts.get("payload_text"):
        lines.append(f"Payload: {shorten(facts['payload_text'], CAUSE_MAX)}")
    if facts.get("arguments"):
        lines.append(_describe_arguments(facts["arguments"]))
    if (count := facts.get("open_actions", 0)) > NOTIFIED_MAX:
        lines.append(
            f"{count} requests of this run are open. Only {NOTIFIED_MAX} are sent at a time, and each decision brings "
            "the next. The dashboard lists them."
        )
    return lines


def _describe_arguments(arguments: str) -> str:
    """Return a line with a call's arguments, in which invisible characters appear as JSON escapes."""
    start = arguments[:ARGUMENTS_MAX]
    text = "".join(each if each.isprintable() else json.dumps(each).strip('"') for each in start)
    # Escape repeated spaces too, which would be collapsed into one.
    text = text.replace("  ", r" \u0020")
    part = "" if start == arguments else f" (only the first {len(start)} of {len(arguments):,} characters)"
    return f"Arguments{part}: {text}"


def links(rows: Sequence[Notification], sender: Sender) -> dict[str, str]:
    """Return the URLs of a message by label, most important first. They contain no characters that end a link."""
    last = rows[-1]
    page = sender.page_url.rstrip("/")
    found = {}
    if page and last.link:
        found["Approve or reject"] = f"{page}/approve.html#{last.link}"
    if runbooks := Counter(row.runbook_url for row in rows if row.runbook_url):
        label = "Runbook" if len(runbooks) == 1 else "Runbook (one of several)"
        commonest_url, _ = runbooks.most_common(1)[0]
        found[label] = commonest_url
    if page:
        found["Dashboard"] = dashboard_url(rows, page)
    return {label: _encode_url(url) for label, url in found.items()}


def dashboard_url(rows: Sequence[Notification], page_url: str) -> str:
    """Return the URL of the narrowest view that covers all notifications of a message."""
    last = rows[-1]
    start = f"{page_url.rstrip('/')}/#/"
    has_several_subjects = len({(row.job, row.budget, row.election) for row in rows}) > 1
    if last.election and not last.is_about_family and not has_several_subjects:
        return f"{start}election/{quote(last.tenant, safe='')}/{quote(last.election, safe='')}"
    if has_several_subjects or not last.job:
        return f"{start}budgets" if all(row.budget for row in rows) else start
    job = f"{quote(last.tenant, safe='')}/{quote(last.job, safe='')}"
    # A notification that counts repeats does not identify a single occurrence.
    counts_repeats = any(row.times != 1 or row.count != 1 for row in rows)
    occurrences = {(row.due_ms, row.sequence) for row in rows}
    is_about_whole_job = last.what in (kinds.LATE, kinds.HELD, TEST)
    if len(occurrences) == 1 and not counts_repeats and not is_about_whole_job:
        return f"{start}occurrence/{job}/{last.due_ms}/{last.sequence}"
    return f"{start}job/{job}"


def _encode_url(url: str) -> str:
    """Percent-encode the characters that could end a link in a chat's markup."""
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    safe_in_path = "%/:?#&=+,;$!"
    is_ipv6 = host.startswith("[")
    safe_in_host = safe_in_path + "[]" if is_ipv6 else safe_in_path
    return f"{scheme}://{quote(host, safe=safe_in_host)}{slash}{quote(path, safe=safe_in_path)}"


def join_fitting(parts: Iterable[str], length_max: int) -> str:
    """Join the parts that fit into ``length_max`` characters. A part is never cut, because a cut link is broken."""
    text = ""
    for part in parts:
        if len(text + part) <= length_max:
            text += part
    return text
