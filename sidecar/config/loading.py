"""Loads settings from flags, the environment and a TOML file, and reports all problems at once."""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from sidecar.config.checks import cross_check
from sidecar.config.settings import (
    PATHS,
    PREFIX,
    SETTINGS,
    Settings,
    flag,
    format_setting,
    variable,
)
from sidecar.config.values import (
    format_value,
    is_loopback,
    split_address,
)
from sidecar.text import decoding

# TENURE_* variables that are valid but are not settings. The client, the CLI or this loader reads them.
OTHER_VARIABLES = frozenset(
    f"{PREFIX}{name}"
    for name in (
        "CONFIG",
        "ADDRESS",
        "TENANT",
        "ACTOR",
        "LEASE",
        "FENCING_TOKEN",
        "TLS_CA",
        "PAGE",
        "TLS_CERT",
        "TLS_KEY",
        "TOKEN",
        "AGENT",
        "LOG",
        # Set by `tenure worker` for the command that runs a job.
        "RUN_ID",
        "JOB",
        "DUE",
        "DUE_MS",
        "ATTEMPT",
        "IDEMPOTENCY_KEY",
        "DEADLINE_MS",
        "TRACEPARENT",
        "CHECKPOINT_FILE",
        "RESULT_FILE",
    )
)
# Kubernetes adds these variables to every container if a Service is named "tenure" or "tenure-...".
_SERVICE_LINK = re.compile(r"TENURE_(.+_)?(SERVICE_(HOST|PORT)(_.+)?|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)")

FLAG = "flag"
ENVIRONMENT = "environment"
FILE = "file"
DEFAULT = "default"
ANY_FREE_PORT = "127.0.0.1:0"
FIRST_STEPS = (
    "on one machine, run 'tenure serve --single'. That is never the default, because two such nodes elect two "
    "leaders.\nFor several machines, 'tenure config init' writes the settings"
)


@dataclass(frozen=True, kw_only=True)
class Problem:
    """An invalid setting, with its value, the source of that value, and a description of the allowed values."""

    setting: str
    value: str
    source: str
    allowed: str

    def __str__(self) -> str:
        where = {FLAG: flag(self.setting), ENVIRONMENT: variable(self.setting), FILE: f"key {self.setting}"}
        if self.source == DEFAULT:
            ways = f"set {variable(self.setting)}, {flag(self.setting)} or the key {self.setting} in the file"
            return f"{self.setting} is {self.value}: {self.allowed} ({ways})"
        name = f"{where[self.source]} ({self.source})" if self.source in where else self.setting
        return f"{name} is {self.value}: {self.allowed}"


class ConfigError(Exception):
    """The settings are invalid. The message lists every problem."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems = tuple(problems)
        missing = {problem.setting for problem in problems if problem.source == DEFAULT}
        self.todo = FIRST_STEPS if "peers" in missing else "'tenure config check' shows the effective settings"
        count = "1 setting is" if len(problems) == 1 else f"{len(problems)} settings are"
        super().__init__(f"{count} wrong:\n" + "\n".join(f"  * {problem}" for problem in problems))


@dataclass(frozen=True)
class Loaded:
    settings: Settings
    sources: Mapping[str, str]  # For each setting that was given: FLAG, ENVIRONMENT or FILE.
    file: Path | None = None
    unprepared: Sequence[Path] = ()  # See ``check_only`` of ``load``.


@dataclass(frozen=True, kw_only=True)
class EffectiveSetting:
    """One row in the output of ``tenure config check``."""

    setting: str
    value: str
    source: str
    variable: str
    flag: str
    description: str


def effective(loaded: Loaded) -> list[EffectiveSetting]:
    """Return the effective value and the source of every setting. No setting is a secret."""
    return [
        EffectiveSetting(
            setting=name,
            value=format_setting(name, getattr(loaded.settings, name)),
            source=loaded.sources.get(name, DEFAULT),
            variable=variable(name),
            flag=flag(name),
            description=info.description,
        )
        for name, info in SETTINGS.items()
    ]


def load(flags: Mapping[str, object] | None = None, file: Path | None = None, *, check_only: bool = False) -> Loaded:
    """Load the settings from flags, the environment, the settings file and the defaults, in that order of precedence.

    A flag whose value is None counts as not given. ``file`` defaults to the path in TENURE_CONFIG.
    Raise ConfigError with all problems found.

    With ``check_only``, the sidecar may run later, on another host or as another user. The directories that its
    supervisor prepares are then no problem, and are listed in ``unprepared`` if this user cannot use them.
    """
    default_file = os.environ.get(f"{PREFIX}CONFIG")
    if not file and default_file:
        file = Path(default_file)

    problems: list[Problem] = []
    values, sources = _merge_sources(flags, file, problems)

    # Check each value alone, and then the values together.
    bad_values = list(_find_shell_syntax(values, sources))
    rejected = invalid_names(bad_values)
    settings, unparsable = _validate({name: value for name, value in values.items() if name not in rejected}, sources)
    bad_values += unparsable
    file_is_unreadable = any(problem.setting == "config" for problem in problems)
    problems += bad_values
    violations, unprepared = cross_check(settings, invalid_names(bad_values), check_only=check_only)
    for name, value, allowed in violations:
        source = sources.get(name, DEFAULT)
        # If the settings file was unreadable, skip problems with default values. The file may set other values for
        # those settings, so the errors would mislead.
        if file_is_unreadable and source == DEFAULT:
            continue
        problems.append(Problem(setting=name, value=value, source=source, allowed=allowed))
    if problems:
        raise ConfigError(problems)

    if "page_listen" not in values and not settings.join and _may_need_dashboard_port(settings):
        settings, _ = _validate(values | {"page_listen": ANY_FREE_PORT}, sources)
    return Loaded(settings, sources, file, sorted(unprepared))


def _merge_sources(
    flags: Mapping[str, object] | None, file: Path | None, problems: list[Problem]
) -> tuple[dict[str, object], dict[str, str]]:
    """Return the value and the source of each given setting. Add unknown names and file errors to ``problems``."""
    from_file = _find_keys_beside(file, _read_file(file, problems)) if file else {}
    from_flags = {name: value for name, value in (flags or {}).items() if value is not None}
    problems += [*_find_unknown(from_file, FILE), *_find_unknown(from_flags, FLAG), *unknown_variables(os.environ)]
    variables = {name.upper(): value for name, value in os.environ.items()}
    from_environment = {name: variables[variable(name)] for name in SETTINGS if variable(name) in variables}
    values: dict[str, object] = {}
    sources: dict[str, str] = {}
    for source, found in ((FILE, from_file), (ENVIRONMENT, from_environment), (FLAG, from_flags)):
        for name, value in found.items():
            if name in SETTINGS:
                values[name] = value
                sources[name] = source
    return values, sources


def _may_need_dashboard_port(settings: Settings) -> bool:
    """Return True if a node on this machine may need the dashboard's default port for another listener.

    That is possible if a peer shares the machine, or if one of this node's own listeners has the port. Testing whether
    the port is free would miss a peer that starts later.
    """
    own_host, _ = split_address(settings.peers[settings.node_id])
    other_hosts = [split_address(settings.peers[peer])[0] for peer in settings.peer_ids]
    shares_machine = any(host == own_host or is_loopback(host) for host in other_hosts)
    if shares_machine:
        return True
    own_listeners = filter(None, (settings.peer_bind, settings.grpc_listen, settings.http_listen))
    _, dashboard_port = split_address(settings.page_listen)
    return dashboard_port in {split_address(each)[1] for each in own_listeners}


def invalid_names(wrong: Sequence[Problem]) -> set[str]:
    """Return the names of the invalid settings, so that the checks that compare several settings can skip them."""
    return {problem.setting for problem in wrong}


def _find_shell_syntax(values: Mapping[str, object], sources: Mapping[str, str]) -> Iterator[Problem]:
    """Find values that contain shell syntax that no shell has processed.

    This covers quotes, surrounding whitespace, control characters and a leading ``~``.
    """
    for name, value in values.items():
        if not isinstance(value, str):
            continue
        allowed = ""
        if any(unicodedata.category(character) == "Cc" for character in value):
            allowed = "must not contain control characters; was the file saved with Windows line endings?"
        elif decoding.in_quotes(value):
            allowed = "must not be quoted; 'docker run --env-file' and systemd keep some quotes as part of the value"
        elif value != value.strip():
            allowed = "must not start or end with whitespace"
        elif name in PATHS and value.startswith("~"):
            allowed = "must be a full path: only a shell expands ~"
        if allowed:
            yield Problem(setting=name, value=repr(value), source=sources[name], allowed=allowed)


def _read_file(file: Path, problems: list[Problem]) -> Mapping[str, object]:
    """Return the values in the settings file. If it is unusable, append to ``problems`` and return no values."""
    import tomllib  # Imported late because many sidecars have no settings file.

    text = ""
    try:
        text = decoding.decode(file.read_bytes())
        return tomllib.loads(text)
    except OSError as error:
        allowed = f"must be a readable TOML file ({error.strerror})"
    except decoding.EncodingError as error:
        allowed = f"must be TOML (line {error.line} is {error})"
    except tomllib.TOMLDecodeError as error:
        _, line, _ = decoding.locate_toml_error(text, error)
        allowed = f"must be TOML ({error}{decoding.guess_cause(text, line)})"
    problems.append(Problem(setting="config", value=str(file), source="the settings file", allowed=allowed))
    return {}


def _find_keys_beside(file: Path, values: Mapping[str, object]) -> dict[str, object]:
    """Return ``values``, with the paths of keys and certificates resolved against the settings file's directory."""
    found = dict(values)
    for name, value in values.items():
        if not isinstance(value, str) or not name.endswith(("_cert", "_key", "_ca")):
            continue
        # The working directory comes first, because running nodes may have their renewed certificates only there.
        if os.path.exists(value):
            continue
        beside = file.parent / value
        if os.path.isfile(beside):
            found[name] = str(beside)
    return found


def _find_unknown(found: Mapping[str, object], source: str) -> Iterator[Problem]:
    for name, value in found.items():
        if name not in SETTINGS:
            yield Problem(
                setting=name, value=format_value(value), source=source, allowed=_suggest_setting(name, SETTINGS)
            )


def unknown_variables(environment: Mapping[str, str]) -> Iterator[Problem]:
    """Yield a problem for each TENURE_* variable that no Tenure program reads."""
    known = {variable(name) for name in SETTINGS} | OTHER_VARIABLES
    for name in sorted(environment):
        upper = name.upper()
        if upper.startswith(PREFIX) and upper not in known and not _SERVICE_LINK.fullmatch(upper):
            allowed = _suggest_setting(upper, known)
            value = format_value(environment[name])
            yield Problem(setting=upper.removeprefix(PREFIX).lower(), value=value, source=ENVIRONMENT, allowed=allowed)


def _suggest_setting(name: str, known: Mapping[str, object] | set[str]) -> str:
    from difflib import get_close_matches  # Imported late because only error messages need it.

    close = get_close_matches(name, sorted(known), 1, cutoff=0.7)
    return "there is no such setting" + (f"; did you mean {close[0]}?" if close else "")


def _validate(values: dict[str, object], sources: Mapping[str, str]) -> tuple[Settings, list[Problem]]:
    """Parse the values. Return the settings, with defaults in place of invalid values, and the problems found."""
    valid_values = {}
    problems = []
    for name in SETTINGS:
        if name not in values:
            continue
        try:
            # This only checks the value. ``Settings`` takes it unparsed.
            SETTINGS[name].read(values[name])
            valid_values[name] = values[name]
        except ValueError as error:
            problems.append(
                Problem(setting=name, value=format_value(values[name]), source=sources[name], allowed=str(error))
            )
    return Settings(**valid_values), problems
