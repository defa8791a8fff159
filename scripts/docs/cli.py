"""Render docs/reference/cli.md from the definitions that ``tenure help`` prints."""

from __future__ import annotations

import argparse
import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache

import click

from scripts.docs.markdown import escape, fence, join, link, link_pages, table
from sidecar.cli.app import app
from sidecar.cli.cluster.backup import build_restore_parser
from sidecar.cli.cluster.setup import build_check_parser
from sidecar.cli.terminal.commands import SUMMARY_MAX
from sidecar.cli.terminal.settings_flags import build_parser
from sidecar.config.settings import SETTINGS

INTRODUCTION = """\
# Command line

This page lists every command and option of `tenure`. `tenure COMMAND --help` prints the same text.
Square brackets after an option's description give its default and its environment variable.

The options of [`tenure`](#tenure) from `--json` on are shared: a command takes all of them, unless its section says
otherwise. [Recurring options](#recurring-options) are described once."""
RECURRING_MIN = 5  # An option with the same description in this many commands is described once.
ROOT = click.Context(app, info_name="tenure")
PARSERS: dict[str, Callable[[], argparse.ArgumentParser]] = {
    "tenure serve": lambda: build_parser("serve", ""),
    "tenure config check": build_check_parser,
    "tenure backup restore": build_restore_parser,
}
# Help texts are plain text. These parts become code: a quoted command, an eval, an option and a variable.
CODE = re.compile(r"""(?<!\w)'((?:tenure|-)[^']*)'|(eval "[^"]*"|(?<![\w-])--[a-z][\w-]*|TENURE_\w+)""")


def format_text(text: str) -> str:
    return link_pages(escape(CODE.sub(lambda found: f"`{found[1] or found[2]}`", " ".join(text.split()))))


def render_help(text: str) -> Iterator[str]:
    for paragraph in inspect.cleandoc(text).split("\n\n"):
        if paragraph.lstrip(" ").startswith("\b"):  # click's mark for lines that it must not rewrap
            yield fence("text", textwrap.dedent(paragraph.partition("\n")[2]))
        else:
            yield format_text(paragraph)


def describe_settings_command(context: click.Context) -> Iterator[str]:
    """Describe a command that argparse parses. Its own options are those that are not settings."""
    parser = PARSERS[context.command_path]()
    yield fence("text", parser.format_usage().removeprefix("usage: ").strip())
    yield from render_help(context.command.help or "")
    yield "Every [setting](settings.md) is also an option, such as `--node-id n1`. No shared options apply."
    own = [each for each in parser._actions if each.dest not in {"help", *SETTINGS}]
    names = [" ".join([*each.option_strings, str(each.metavar or "")]).strip() for each in own]
    yield render_parameters(zip(names, (each.help for each in own), strict=True))


def describe_command(context: click.Context) -> Iterator[str]:
    command = context.command
    yield fence("text", " ".join([context.command_path, *command.collect_usage_pieces(context)]))
    yield from render_help(command.help or "")

    children = list_children(context)
    names = [link(each.command_path, f"`{each.info_name}`") for each in children]
    summaries = [format_text(each.command.get_short_help_str(SUMMARY_MAX)) for each in children]
    yield table(["command", "purpose"], zip(names, summaries, strict=True))

    arguments = [(each.make_metavar(context), each.help) for each in command.params if isinstance(each, click.Argument)]
    options = list_own_options(context)
    recurring = [each for each in options if each in find_recurring().items() and context.parent]
    yield render_parameters(arguments + [each for each in options if each not in recurring])
    if recurring:
        flags = (f"`{name}` (required)" if "[required]" in text else f"`{name}`" for name, text in recurring)
        yield f"{link('Recurring options', 'Recurring options')}: {', '.join(flags)}."
    if not children:
        yield describe_shared_options(context)


def describe_shared_options(context: click.Context) -> str:
    shared = getattr(context.command, "common", ())
    if not shared:
        return "It takes no other options."
    missing = [f"`--{name.replace('_', '-')}`" for name in find_shared() if name not in shared]
    return f"The shared option {' or '.join(missing)} does not apply." if missing else ""


def list_own_options(context: click.Context) -> list[tuple[str, str]]:
    shared = getattr(context.command, "common", ())
    own = (each for each in context.command.params if isinstance(each, click.Option) and each.name not in shared)
    return [record for each in own if (record := each.get_help_record(context))]


@cache
def find_shared() -> list[str]:
    return sorted({name for each in walk(ROOT) for name in getattr(each.command, "common", ())})


@cache
def find_recurring() -> dict[str, str]:
    """Return each recurring option with its most common description."""
    counts = Counter(option for each in walk(ROOT) for option in list_own_options(each))
    return dict(option for option, count in reversed(counts.most_common()) if count >= RECURRING_MIN)


def render_parameters(records: Iterable[tuple[str, str | None]]) -> str:
    return table(["parameter", "meaning"], ((f"`{name}`", format_text(text or "")) for name, text in records))


def render_command(context: click.Context) -> Iterator[str]:
    yield f"{'###' if context.parent and context.parent.parent else '##'} {context.command_path}"
    takes_settings = context.command.context_settings.get("help_option_names") == []
    yield from describe_settings_command(context) if takes_settings else describe_command(context)


def walk(context: click.Context) -> Iterator[click.Context]:
    context.command.get_params(context)  # makes a group load its help and its options
    yield context
    for child in list_children(context):
        yield from walk(child)


def list_children(context: click.Context) -> list[click.Context]:
    group = context.command
    if not isinstance(group, click.Group):
        return []
    commands = {name: group.get_command(context, name) for name in group.list_commands(context)}
    return [click.Context(command, context, name) for name, command in commands.items() if command]


def render() -> str:
    commands = [block for each in walk(ROOT) for block in render_command(each)]
    return join([INTRODUCTION, *commands, "## Recurring options", render_parameters(sorted(find_recurring().items()))])
