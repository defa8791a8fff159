"""``tenure`` without a command, and ``tenure help``, ``version`` and ``completion``."""

from __future__ import annotations

from typing import Annotated

import click

from sidecar.cli.terminal import output
from sidecar.cli.terminal.calls import before_command
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.completion_scripts import SCRIPTS, Shell, detect_shell, install
from sidecar.cli.terminal.options import Json, OneOf


@before_command
def tenure(
    context: click.Context,
    version: Annotated[bool, Option("--version", help="Print the version.")] = False,
    install_completion: Annotated[bool, Option("--install-completion", help="Install shell completion.")] = False,
    **_: object,
) -> None:
    """Schedule jobs across an agent's replicas. One agent owns each occurrence at a time.

    Exit statuses: 0 success; 1 rejected, it did not happen; 2 invalid usage or configuration; 3 outcome unknown, it may
    have happened; 4 no sidecar, leader or quorum could be reached; 130 interrupted.
    """
    if version:
        print(get_version())
    elif install_completion:
        print(install(detect_shell()))
    elif context.invoked_subcommand is None:
        print(context.get_help())
        context.exit(2)
    else:
        return  # Click runs the subcommand next.
    context.exit()


def get_version() -> str:
    from importlib.metadata import version

    return version("tenure-sidecar")


def help_(
    context: click.Context,
    command: Annotated[list[str], Argument("COMMAND", help="The command, such as 'job show'.")] = [],  # noqa: B006
    every: Annotated[bool, Option("--all", help="List all commands, shared options and exit statuses.")] = False,
) -> None:
    """Show the help of a command. 'tenure help job show' is the same as 'tenure job show --help'."""
    from sidecar.cli.app import app, run

    if every and not command:
        print(click.Group.get_help(app, context.find_root()))
    else:
        context.exit(run([*command, "--help"]))


def version(json: Json = False) -> None:
    """Print the version."""
    if json:
        output.print_json({"version": get_version()})
    else:
        print(get_version())


def completion(
    shell: Annotated[Shell | None, Argument("SHELL", help="bash, zsh or fish.", parser=OneOf(Shell))] = None,
) -> None:
    """Print the shell completion script.

    For bash, add this line to ~/.bashrc: eval "$(tenure completion bash)". For zsh, add the line to ~/.zshrc, after
    'compinit'. For fish, run: tenure completion fish > ~/.config/fish/completions/tenure.fish
    """
    print(SCRIPTS[shell or detect_shell()], end="")
