"""Decides whether a command uses the development cluster of the current directory or a parent.

Rules:
1. A command that may be meant for another sidecar never uses it, even while that sidecar is down. Otherwise an
   emergency stop could report success while production keeps running.
2. An agent never uses it unasked, because it would lead beside the real leader.
3. A command that uses it names it on standard error, and in every confirmation.
4. A command that passes it over and then fails explains how to reach it.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import click
from click.core import ParameterSource

from sidecar.cli.terminal.failures import UNREACHABLE, CliError
from sidecar.cli.terminal.options import DEFAULT_SOCKET
from sidecar.cli.terminal.target import CONNECTION_OPTIONS, Target
from sidecar.dev.discovery import UnusableCluster, find_own_cluster
from sidecar.dev.state_dir import DEFAULT
from sidecar.host.data_dirs import default_data_dirs
from sidecar.text import display

# Variables that lead to another sidecar. An empty one counts, since a script may have failed to fill it in.
_OTHER_SIDECAR = re.compile(r"TENURE_(ADDRESS|PAGE|TOKEN|CONFIG|DATA_DIR|PEERS|(\w+_)?SOCKET|(\w+_)?TLS_\w+)")
# Variables that still affect a command after 'tenure dev env' has set the address.
_CREDENTIALS = ("TENURE_TOKEN", "TENURE_TLS_CA", "TENURE_TLS_CERT", "TENURE_TLS_KEY")


@dataclass(frozen=True)
class DevTarget(Target):
    """A development cluster that the user did not select."""

    root: Path = DEFAULT

    @property
    def connection_flags(self) -> str:
        return ""  # A pasted command finds the cluster in the same way.

    @property
    def implicit_cluster(self) -> str:
        return f"the development cluster in {display.one_line(str(self.root))}"


def choose_target(target: Target, context: click.Context) -> Target:
    """Return the development cluster if the rules allow it, and otherwise ``target``."""
    if not _is_agent(context) and not _find_other_sidecar(context):
        with suppress(UnusableCluster):  # ``advise`` reports it.
            if found := find_own_cluster(target.timeout):
                return DevTarget(**asdict(target) | {"address": ",".join(found.operator_addresses)}, root=found.root)
    return target


def announce(target: Target, context: click.Context) -> None:
    """Name the development cluster on standard error, if the command uses it or is about to wait in vain."""
    if isinstance(target, DevTarget):
        target.print_notice(f"tenure: using {target.implicit_cluster}")
        if target.json:
            print(display.as_json({"dev_cluster": str(target.root)}, ascii_only=True), file=sys.stderr, flush=True)
    elif target.address == f"unix:{DEFAULT_SOCKET}" and not os.path.exists(DEFAULT_SOCKET) and _waits(context):
        for line in _explain_unused(target, context).splitlines():
            target.print_notice(f"tenure: {line}")


def advise(target: Target, context: click.Context, failure: CliError) -> str:
    """Return advice about the development cluster for a failed command, or "" if there is none."""
    if not isinstance(target, DevTarget):
        return _explain_unused(target, context)
    if failure.status == UNREACHABLE:
        return "'tenure dev status' shows the nodes; 'tenure dev restart' and 'tenure dev heal' undo faults"
    return ""


def _explain_unused(target: Target, context: click.Context) -> str:
    """Return why the command does not use this directory's cluster and how it can, or "" if that does not apply."""
    dev = "tenure dev"
    try:
        found = find_own_cluster(target.timeout)
    except UnusableCluster as error:
        if _find_other_sidecar(context):
            return ""  # The cluster may not be running, or may be the one that the user has selected.
        root = error.root
        why = str(error)
        if root != DEFAULT:
            dev += f" --state-dir {shlex.quote(str(root))}"
    else:
        if found is None or {*found.operator_addresses, *found.agent_addresses} & set(target.address.split(",")):
            return ""
        root = Path(os.path.relpath(found.root))
        why = "an agent needs its address" if _is_agent(context) else _find_other_sidecar(context)

    command = f'eval "$({dev} env --agent)"' if _is_agent(context) else f'eval "$({dev} env)"'
    if credentials := [name for name in _CREDENTIALS if name in os.environ]:
        command = f"unset {' '.join(credentials)}; {command}"
    omit = f"omit {', '.join(flags)} and " if (flags := _given_flags(context)) else ""
    return (
        f"the development cluster in {root} was not used, because {why or 'it was still starting'}\n"
        f"to use it, {omit}run: {command}"
    )


def _find_other_sidecar(context: click.Context) -> str:
    """Return the first sign that the command may be meant for another sidecar, or "" if there is none."""
    signs = [f"{flag} was given" for flag in _given_flags(context)]
    signs += [f"{name} is set" for name in sorted(os.environ) if _OTHER_SIDECAR.fullmatch(name)]
    # A relay's host and an agent's container have only the socket's directory.
    directories = (*default_data_dirs(), Path(DEFAULT_SOCKET).parent)
    signs += [f"{directory} exists" for directory in directories if os.path.lexists(directory)]
    return signs[0] if signs else ""


def _given_flags(context: click.Context) -> list[str]:
    given = (name for name in CONNECTION_OPTIONS if context.get_parameter_source(name) is ParameterSource.COMMANDLINE)
    return [f"--{name.replace('_', '-')}" for name in given]


def _is_agent(context: click.Context) -> bool:
    """Return whether the command replaces the shared --address with its own (see ``options.AgentAddress``)."""
    return "address" not in getattr(context.command, "common", ())


def _waits(context: click.Context) -> bool:
    """Return whether the command waits for a missing sidecar, instead of failing."""
    return context.info_name in ("worker", "watch") or (_is_agent(context) and bool(context.params.get("wait")))
