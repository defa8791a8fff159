"""Command-line flags for a sidecar's settings, generated from the settings' definitions."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from sidecar.config.loading import Loaded

F = TypeVar("F", bound=Callable[..., None])

EPILOG = """Every setting can also be given as an environment variable (--node-id as TENURE_NODE_ID) or as a key of the
file (node_id = "n1"). Flags override the environment, which overrides the file. See docs/reference/settings.md."""


def takes_settings(function: F) -> F:
    """Mark a command that parses its own arguments with argparse. Click passes all of them on, including --help."""
    untyped: Any = function
    untyped.context_settings = {"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}
    return function


def build_parser(command: str, description: str, *, every: bool = False) -> argparse.ArgumentParser:
    """Return a parser with a flag for each setting. Its help omits the tuning settings unless ``every`` is set."""
    from sidecar.config.settings import SETTINGS, flag, format_defaults, is_tuning

    parser = argparse.ArgumentParser(
        prog=f"tenure {command}", usage="%(prog)s [FLAGS]", description=description, epilog=EPILOG, allow_abbrev=False
    )
    parser.add_argument("--config", type=Path, metavar="FILE", help="a TOML file with settings (TENURE_CONFIG)")
    parser.add_argument("--help-all", action="store_true", help="also show the settings for timing, load and limits")
    defaults = format_defaults()
    for name, info in SETTINGS.items():
        # Argparse treats "%" in a help text as a format character.
        text = f"{info.description} [{defaults[name]}]".replace("%", "%%")
        if is_tuning(name) and not every:
            text = argparse.SUPPRESS
        # An omitted flag stays None, so that the environment or the file can supply the setting.
        if isinstance(info.default, bool):
            parser.add_argument(flag(name), action=argparse.BooleanOptionalAction, default=None, help=text)
        else:
            parser.add_argument(flag(name), metavar=name.upper().rsplit("_", 1)[-1], help=text)
    return parser


def load_settings(parser: argparse.ArgumentParser, arguments: Sequence[str], *, check_only: bool = False) -> Loaded:
    """Load the settings from the arguments, the environment and the file. Exit with status 2 on an unknown flag."""
    from sidecar.config.loading import load
    from sidecar.config.settings import SETTINGS

    given = vars(parser.parse_args(arguments))
    if given["help_all"]:
        build_parser(parser.prog.removeprefix("tenure "), parser.description or "", every=True).print_help()
        raise SystemExit(0)
    return load({name: given[name] for name in SETTINGS}, given["config"], check_only=check_only)
