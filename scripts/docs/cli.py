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

from scripts.docs.markdown import entries, escape, fence, join, link, link_pages
from sidecar.cli.app import app
from sidecar.cli.cluster.backup import build_restore_parser
from sidecar.cli.cluster.setup import build_check_parser
from sidecar.cli.terminal.settings_flags import build_parser
from sidecar.config.settings import SETTINGS

INTRODUCTION = """\
# Command line

This page lists every command of `tenure`, with the text of its `--help`. Square brackets after a description give the
default and the environment variable.

The options of [`tenure`](#tenure) from `--json` on are *shared*: a command takes all of them, unless its section says
otherwise. [Recurring parameters](#recurring-parameters) are described once, at the end: the options that a section
lists after "Also", and common arguments such as `JOB`."""
RECURRING_MIN = 3  # A parameter with the same description in this many commands is described once.
REQUIRED = re.compile(r"\s+(?:\[(required)\]|(Required except with --dry-run)\.)$")
Parameter = tuple[str, str]  # its name and its description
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


def takes_settings(context: click.Context) -> bool:
    """Return True for a command that argparse parses."""
    return context.command.context_settings.get("help_option_names") == []


def render_command(context: click.Context, described: dict[str, list[Parameter]]) -> Iterator[str]:
    """Render a command's section. ``described`` collects the parameters that each earlier section describes."""
    yield f"{'###' if context.parent and context.parent.parent else '##'} {context.command_path}"
    if takes_settings(context):
        usage = PARSERS[context.command_path]().format_usage().removeprefix("usage: ").strip()
    else:
        usage = " ".join([context.command_path, *context.command.collect_usage_pieces(context)])
    usage = re.sub(r" (\[OPTIONS\]|\[FLAGS\]|(COMMAND|\[COMMAND\]) \[ARGS\]\.\.\.)", "", usage)
    yield f"`{usage}`" if usage != context.command_path else ""
    yield from render_help(context.command.help or "")
    if children := [link(each.command_path, f"`{each.info_name}`") for each in list_children(context)]:
        yield f"Commands: {', '.join(children)}."

    recurring = [each for each in list_parameters(context) if context.parent and is_recurring(each)]
    own = [each for each in list_parameters(context) if each not in recurring]
    notes = []
    alike = {path: [each for each in own if each in theirs] for path, theirs in described.items()}
    model = max(alike, key=lambda path: len(alike[path]), default="")
    if len(alike.get(model, ())) > 1:
        notes.append(f"As for {link(model, model.removeprefix('tenure '))}: {format_names(alike[model])}.")
        own = [each for each in own if each not in alike[model]]
    if options := [each for each in recurring if each[0].startswith("-")]:
        notes.append(f"Also {format_names(options)}.")
    described[context.command_path] = own
    yield render_parameters(own)
    yield " ".join([*notes, "" if children else describe_shared_options(context)]).strip()


def describe_shared_options(context: click.Context) -> str:
    if takes_settings(context):
        return "Every [setting](settings.md) is an option, such as `--node-id n1`. No shared options apply."
    if not getattr(context.command, "common", ()):
        return "No other options apply."
    taken = {each.name for each in context.command.params}
    missing = [f"`--{name.replace('_', '-')}`" for name in find_shared() if name not in taken]
    return f"The shared option {' or '.join(missing)} does not apply." if missing else ""


def list_parameters(context: click.Context) -> list[Parameter]:
    """Return the arguments, and the options that are neither shared nor settings."""
    if takes_settings(context):
        own = [each for each in PARSERS[context.command_path]()._actions if each.dest not in {"help", *SETTINGS}]
        return [(" ".join([*each.option_strings, str(each.metavar or "")]).strip(), each.help or "") for each in own]
    shared = getattr(context.command, "common", ())
    params = context.command.params
    arguments = [each for each in params if isinstance(each, click.Argument)]
    options = [each for each in params if isinstance(each, click.Option) and each.name not in shared]
    records = [(re.sub(r"^\[(\w+)\]$", r"\1", each.make_metavar(context)), each.help or "") for each in arguments]
    return records + [record for each in options if (record := each.get_help_record(context))]


@cache
def find_shared() -> list[str]:
    return sorted({name for each in walk(ROOT) for name in getattr(each.command, "common", ())})


def get_long_name(parameter: Parameter) -> str:
    """Return "--file" for "-f, --file FILE"."""
    return parameter[0].rpartition(", ")[2].removeprefix("-- ").split()[0]


def format_names(parameters: Iterable[Parameter]) -> str:
    names = []
    for each in parameters:
        required = REQUIRED.search(each[1])
        note = f" ({format_text((required[1] or required[2]).lower())})" if required else ""
        names.append(f"`{get_long_name(each)}`{note}")
    return ", ".join(names)


def drop_requirement(parameter: Parameter) -> Parameter:
    return parameter[0], REQUIRED.sub("", parameter[1])


def is_recurring(parameter: Parameter) -> bool:
    return drop_requirement(parameter) in find_recurring()


@cache
def find_recurring() -> list[Parameter]:
    """Return the parameters that are described once. A name appears only with its most common description."""
    counts = Counter(drop_requirement(parameter) for each in walk(ROOT) for parameter in list_parameters(each))
    by_name = {get_long_name(each): each for each, count in reversed(counts.most_common()) if count >= RECURRING_MIN}
    return [by_name[name] for name in sorted(by_name)]


def render_parameters(parameters: Iterable[Parameter]) -> str:
    return entries((f"`{name}`", format_text(text)) for name, text in parameters)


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
    described: dict[str, list[Parameter]] = {}
    commands = [block for each in walk(ROOT) for block in render_command(each, described)]
    return join([INTRODUCTION, *commands, "## Recurring parameters", render_parameters(find_recurring())])
