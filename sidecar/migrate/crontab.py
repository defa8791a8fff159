"""Converts a crontab to jobs that behave like cron: one attempt, no catch-up, and only a one-day timeout."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from sidecar.files import times
from sidecar.files.errors import FileError
from sidecar.migrate import accounts
from sidecar.migrate.imported import Imported, Report, is_secret, set_schedule, valid_name
from sidecar.migrate.worker_line import build_cron_command
from sidecar.text import decoding, display

if TYPE_CHECKING:
    from tenure.v1 import job_pb2

# The field separators. Cron treats only these two characters as whitespace, in any combination.
BLANKS = " \t"
_SETTING = re.compile(r"""([A-Za-z_][\w.-]*|"\w[^"=]*"|'\w[^'=]*')[ \t]*=[ \t]*(.*)""", re.DOTALL)
# In "@every 1h 30m", the second duration is a mistake in the schedule, and not the command.
_ALIAS = r"(?i:@every)[ \t]+[^ \t]+(?:[ \t]+\d+[hms]\b)*|@[^ \t]+"
_ENTRY = re.compile(rf"((?>{_ALIAS})|(?:[^ \t]+[ \t]+){{4}}[^ \t]+)[ \t]+(.*)", re.DOTALL)
_USER = re.compile(r"[A-Za-z0-9_][\w.@:+\\-]*\$?")
# A word that looks like a time field and cannot be a program: '*', '*/5', '?', '7', '1-5', 'mon-fri', '5L'.
_DAY = r"(?:sun|mon|tue|wed|thu|fri|sat|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)"
_TIME = re.compile(rf"(?:[*?]|\d+|{_DAY}(?=[-,]|\Z))(?:[-,/#]?(?:\d+|\*|{_DAY}))*L?", re.IGNORECASE)
# The flags that OpenBSD and FreeBSD allow before the command: less email, no logging and no overlap.
_BSD_FLAGS = re.compile(r"(-[nqs]+)[ \t]+(.*)", re.DOTALL)
# An anacrontab line: days or a period, a delay in minutes, the job name and the command.
_ANACRON = re.compile(r"(?:\d+|@\w+)[ \t]+\d+[ \t]+(?!(?:L|LW)[ \t])[A-Za-z][\w.-]*[ \t]+\S.*", re.DOTALL)
# A command, up to the first '%' that no backslash escapes.
_COMMAND = re.compile(r"(?:[^\\%]++|\\.?)*+", re.DOTALL)
_PERCENT = re.compile(r"(?<!\\)%")
# The forms of a time field that Tenure has and Debian's cron lacks: '5#2', 'L', 'LW' and '5L'.
_EXTENSION = re.compile(r"#|(?<![a-z])L", re.IGNORECASE)
_STEP_WITHOUT_RANGE = re.compile(r"(?<![^ ,])\w+/")
# Commands that only wrap or prepare another command, and so make a poor job name.
WRAPPERS = {
    "cd", "test", "[", "[[", "sh", "bash", "dash", "zsh", "nice", "ionice", "env", "exec", "sudo", "timeout", "flock",
    "nohup", "command", "chronic", "setsid", "time", "python", "python3", "perl", "ruby", "php", "node", "java",
    "systemd-cat", "logger", "sleep", "set", "export", "source", ".", "if", "su", "runuser", "gosu", "doas",
}  # fmt: skip
# TAKES_WORD lists the wrappers that consume their first positional argument. TAKES_VALUE lists each wrapper's options
# that consume a value.
TAKES_WORD = {"cd", "flock", "timeout", "sleep", "su", "gosu"}
TAKES_VALUE = {
    "sudo": {"-u", "-g"}, "timeout": {"-s", "-k"}, "flock": {"-w", "-E"}, "ionice": {"-c", "-n"}, "nice": {"-n"},
    "logger": {"-t", "-p"}, "systemd-cat": {"-t", "-p"}, "su": {"-s", "-g"}, "runuser": {"-u", "-s", "-g"},
    "doas": {"-u"},
}  # fmt: skip
TIMEOUT_MS = times.DAY_MS
STARTING_DEADLINE_MS = 3_600_000  # the default starting deadline of a job
# The variables that would also configure the worker.
_OF_WORKER = re.compile(r"TENURE_.*|.*_proxy", re.IGNORECASE)
# Variables that configure cron itself. The command gets them too, but the payload omits them.
CRON_OWN = {"CRON_TZ", "RANDOM_DELAY", "MAILTO", "MAILFROM", "CONTENT_TYPE", "CONTENT_TRANSFER_ENCODING"}
UNLIKE_CRON = (
    "cron starts a command while the last one is still running; these jobs skip that occurrence (overlap_policy: skip)",
    "cron has no time limit; these jobs are stopped after a day (timeout: 1d)",
    "cron runs a command on each machine that has the line; these jobs run on one worker each time",
    "cron emails a command's output; a worker prints it to its own output",
    "a command gets its worker's user, umask, limits and environment, including PATH unless the crontab sets it; "
    "HOME must exist",
    "cron ignores the exit status; here any but 0 fails the run, or holds it for review (79), without a retry",
    "cron skips what is due while it is down; these jobs wait up to an hour for a worker (starting_deadline)",
    "a command outlives cron, but is killed and held for review if its worker stops (--stop-wait) or loses the cluster",
    "background work is not part of the run, and ends if systemd or a container stops all of the worker's processes",
)


@dataclass
class CrontabSettings:
    """The settings made by the crontab lines above the current entry."""

    zone: str  # unless CRON_TZ names another
    jitter_ms: int = 0
    environment: dict[str, str] = field(default_factory=dict)


def read(
    text: str,
    file: str,
    tenant: str,
    owner: str,
    runbook_url: str,
    zone: str,
    report: Report,
    *,
    user_field: bool | None = None,
) -> list[Imported]:
    """Convert the text of a crontab to jobs.

    ``user_field`` says whether a user name precedes each command. If it is None and a line appears to have a user name,
    raise FileError to ask for the option.
    """
    from tenure.v1 import job_pb2

    settings = CrontabSettings(zone)
    found = []
    for number, line in enumerate(text.split("\n"), 1):
        stripped = trim_line(line)
        place = f"{file}:{number}"
        if not stripped or stripped.startswith("#"):
            continue
        setting = _SETTING.fullmatch(stripped)
        if setting is not None and not stripped.startswith("@"):
            name, value = setting.groups()
            apply_setting(settings, name.strip("\"'"), unquote(value.strip()), place, report)
            continue

        definition = job_pb2.JobDefinition(tenant=tenant)
        definition.spec.owner = owner
        definition.spec.runbook_url = runbook_url
        # Under cron, processes may outlive their command.
        job = Imported(definition, place, worker_options=" --keep-background")
        _, stdin = split_input(stripped)
        # Trailing blanks are part of a command's input.
        entry = stripped if stdin is None else line.lstrip(BLANKS).removesuffix("\r")
        if import_entry(job, entry, settings, report, user_field=user_field):
            found.append(job)

    if found:
        _report_worker_needs(found, settings, file, report)
        report.differ(*UNLIKE_CRON)
    return found


def _report_worker_needs(found: list[Imported], settings: CrontabSettings, file: str, report: Report) -> None:
    """Name each user and each variable once, however many lines it applies to."""
    users = Counter(each.definition.spec.labels.get("cron-user", "") for each in found)
    for user in filter(None, users):
        known = "" if accounts.is_user(user) else ", which this machine does not know"
        lines = display.pluralize(users[user], "line")
        report.note(file, f"{lines} ran as {user}{known} (label cron-user): their workers must run as that user")
    shown = settings.environment.keys() - CRON_OWN - {"SHELL", "HOME", "PATH", "LOGNAME"}
    if names := ", ".join(sorted(shown.difference(*(each.secrets for each in found)))):
        report.note(file, f"the worker commands set {names}. 'ps' shows that, so move secrets to their environment")


def trim_line(line: str) -> str:
    """Strip the whitespace around a line, but keep trailing whitespace that is escaped with a backslash."""
    line = line.lstrip(BLANKS).removesuffix("\r")
    shorter = line.rstrip(BLANKS)
    return line if shorter.endswith("\\") else shorter


def split_word(text: str) -> tuple[str, str]:
    """Split off the first word the way cron does, and return it with the rest of the text."""
    word, *rest = re.split(r"[ \t]+", text, maxsplit=1)
    return word, "".join(rest)


def unquote(value: str) -> str:
    is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "\"'"
    return value[1:-1] if is_quoted else value


def apply_setting(settings: CrontabSettings, name: str, value: str, place: str, report: Report) -> None:
    """Apply a NAME=value line to the entries below it. As in cron, nothing in the value is expanded."""
    settings.environment[name] = value
    if name == "CRON_TZ":
        report.note(place, f"CRON_TZ={value} is applied. Debian's cron ignores it and uses its machine's time zone")
    elif name == "RANDOM_DELAY":
        if value.isascii() and value.isdigit() and len(value) < 6:
            settings.jitter_ms = int(value) * 60_000
            report.note(
                place, f"RANDOM_DELAY={value}: jitter of {value} minutes, the same each time. Debian's cron ignores it"
            )
        else:
            report.lose(place, f"RANDOM_DELAY={value}, which is not a number of minutes")
    elif name == "MAILTO" and value:
        report.lose(place, f"MAILTO={value}: no email is sent. Alert on failed runs, or let the command send it")


def _is_movable(name: str, value: str) -> bool:
    """Return whether a variable is a secret that can reach the command through its worker's environment."""
    return value.isprintable() and name.isidentifier() and not _OF_WORKER.fullmatch(name) and is_secret(name, value)


def import_entry(
    job: Imported, line: str, settings: CrontabSettings, report: Report, *, user_field: bool | None
) -> bool:
    """Fill in ``job`` from a crontab line. Return False, and report why, if the line cannot be imported."""
    place = job.place
    spec = job.definition.spec
    if line.startswith("-") and not line[1:2].isspace():
        line = line[1:]  # The '-' only keeps the command out of the system's log.
    parts = _ENTRY.fullmatch(line)
    after_time = parts[2] if parts else ""
    refusal = check_foreign_format(line, after_time)
    if refusal:
        report.lose(place, refusal)
        return False
    if parts is None:
        report.lose(place, f"not understood: {line!r}")
        return False
    when = parts[1]

    command = _import_command_prefix(job, after_time, report, user_field=user_field)
    if command is None:
        return False

    if when == "@reboot":
        report.lose(place, f"@reboot has no due time: start {command!r} with the machine by other means")
        return False
    if "~" in when:
        report.lose(place, f"{when!r}: random times ('~'); choose one, and set jitter to spread the runs")
        return False
    # Every release must derive the same name, or a second import would duplicate the job.
    name = derive_name(trim_line(_PERCENT.split(command)[0].replace("\\%", "%")))
    command, stdin = split_input(command)
    if not command:
        report.lose(place, f"{line!r} has no command")
        return False

    # A TZ line is no zone for the schedule, because cron only passes it on to the command.
    zone = settings.environment.get("CRON_TZ") or settings.zone
    set_schedule(spec.schedule, re.sub(r"[ \t]+", " ", when), zone, place, report)
    _report_dialects(spec.schedule.cron, command, place, report)
    spec.jitter_ms = settings.jitter_ms
    set_cron_policies(spec)
    job.definition.name = valid_name(name)
    job.comments.append(f"{place}: {line}")
    job.secrets = {name: value for name, value in settings.environment.items() if _is_movable(name, value)}
    public = {name: value for name, value in settings.environment.items() if name not in job.secrets}
    fill_payload(spec, command, stdin, settings)
    job.command = build_cron_command(command, stdin, public, spec.labels.get("cron-user", ""))
    return True


def _report_dialects(schedule: str, command: str, place: str, report: Report) -> None:
    """Report the parts of a line whose meaning depends on which cron has read it."""
    if _EXTENSION.search(schedule):
        report.note(place, f"Debian's cron rejects or misreads {schedule!r}: check its times with 'tenure job preview'")
    if _STEP_WITHOUT_RANGE.search(schedule):
        report.lose(place, f"the times of {schedule!r}, on which crons disagree. Give each step a range, as in 5-59/10")
    if "\\\\" in command:
        report.lose(place, r"'\\', on which crons disagree. It is kept, but Debian's cron made it '\'. Use a script")


def _import_command_prefix(job: Imported, command: str, report: Report, *, user_field: bool | None) -> str | None:
    """Import the user name and BSD flags before a command. Return the rest, or None if the user name is invalid."""
    place = job.place
    if user_field:
        user, command = split_word(command)
        # An unknown name that is followed by an option is the program, as in "rsync -a".
        if not _USER.fullmatch(user) or (command.startswith("-") and not accounts.is_user(user)):
            report.lose(
                place, f"{user!r} is not a user name, which --user-field expects; a user's own crontab has none"
            )
            return None
        job.definition.spec.labels["cron-user"] = user
    elif user_field is None:
        _reject_possible_user(command, place)
    flags = _BSD_FLAGS.fullmatch(command)
    return flags[2] if flags else command


def _reject_possible_user(command: str, place: str) -> None:
    """Raise FileError if the command's first word may be a user name."""
    user, rest = split_word(command)
    if sign := accounts.sign_of_user(user, rest):
        raise FileError(
            f"{place}: is {user!r} the user that {rest!r} runs as, or the command? {sign}", reason="IMPORT",
            todo="--user-field: a user name precedes each command, as in /etc/crontab and /etc/cron.d. "
            "--no-user-field: none does, as in the output of 'crontab -l'",
        )  # fmt: skip


def check_foreign_format(line: str, command: str) -> str:
    """Return why a line is not a valid crontab entry, or "" if no such problem is found.

    This catches the formats of other schedulers, which look similar but have more fields before the command.
    """
    if _ANACRON.fullmatch(line):
        return (
            f"{line!r} is a line of an anacrontab: days, minutes to wait, name, command. Write it as in a crontab, "
            "'@daily COMMAND' for instance"
        )

    # Count the words at the start of the command that look like further time fields.
    extra = 0
    while command:
        word, command = split_word(command)
        if not _TIME.fullmatch(word):
            break
        extra += 1
    if extra and line.startswith("@"):
        return f"{line!r}: a time field appears where the command should start"
    if extra:
        return (
            f"{line!r} has {5 + extra} time fields; cron has five: minute hour day-of-month month day-of-week. A field "
            "for seconds comes first, one for the year last: remove them. For less than a minute, write a job with "
            "'schedule: every 10s'"
        )
    # Look for typographic characters only in the time fields, because a command may contain any character.
    time_fields = _ENTRY.sub(r"\1", line)
    problem = decoding.lookalike(time_fields)
    return f"not understood: {line!r}: {problem}" if problem else ""


def set_cron_policies(spec: job_pb2.JobSpec) -> None:
    """Set the job's policies to match the behaviour of cron."""
    from tenure.v1 import job_pb2

    spec.misfire_policy = job_pb2.MISFIRE_POLICY_SKIP
    # A script's own lock file would not keep runs apart that workers start on different machines.
    spec.overlap_policy = job_pb2.OVERLAP_POLICY_SKIP
    spec.delivery = job_pb2.DELIVERY_AT_MOST_ONCE
    spec.timeout_ms = TIMEOUT_MS
    # Otherwise the jitter alone could delay an occurrence beyond its starting deadline.
    if spec.jitter_ms >= STARTING_DEADLINE_MS:
        spec.starting_deadline_ms = spec.jitter_ms + STARTING_DEADLINE_MS


def fill_payload(spec: job_pb2.JobSpec, command: str, text: str | None, settings: CrontabSettings) -> None:
    from sidecar.files.job_files import compact_json

    payload: dict[str, object] = {"command": command}
    public = (each for each in settings.environment.items() if not is_secret(*each))
    if variables := {name: value for name, value in public if name not in CRON_OWN}:
        payload["env"] = variables
    if text is not None:
        payload["stdin"] = text
    spec.payload = compact_json(payload)


def split_input(command: str) -> tuple[str, str | None]:
    r"""Split a command from its standard input as cron does.

    The input starts after the first % that is not escaped with a backslash. Each further unescaped % is a newline.
    """
    found = _COMMAND.match(command)
    assert found is not None
    program = trim_line(found[0].replace("\\%", "%"))
    if found.end() == len(command):
        return program, None
    text = _PERCENT.sub("\n", command[found.end() + 1 :]).replace("\\%", "%")
    return program, text.removesuffix("\n") + "\n" if text else ""


def derive_name(command: str) -> str:
    """Derive a job name from the command's main program, skipping shells and other wrappers."""
    try:
        words = shlex.split(command, comments=False)
    except ValueError:
        words = command.split()
    wrapper = ""  # the wrapper whose arguments are being skipped
    expects_value = False  # whether the previous word was an option with a value
    for word in words:
        if word == "-":  # as in 'su - user'
            continue
        if not any(c.isalnum() for c in word):  # an operator such as "&&" starts a new command
            wrapper = ""
            expects_value = False
            continue
        stem = PurePosixPath(word.rstrip(";")).name
        if expects_value:  # "www" in 'sudo -u www'
            expects_value = False
        elif word.startswith("-"):
            expects_value = word in TAKES_VALUE.get(wrapper, ())
        elif wrapper in TAKES_WORD:  # "/srv" in 'cd /srv'
            wrapper = ""
        elif stem in WRAPPERS:
            wrapper = stem
        elif "=" not in word and not stem.isdigit():  # neither a variable assignment nor a number
            if " " in word and word != command:
                return derive_name(word)  # With 'sh -c "..."', the program is inside the quotes.
            return re.sub(r"\.\w{1,4}$", "", stem)  # Drop the file extension.
    return "job"
