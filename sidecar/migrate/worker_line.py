"""Builds worker commands that start a program as its old scheduler did, with the same shell, directory and input."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

# Shells in which 'exec </dev/null' redirects standard input for all following commands.
POSIX_SHELLS = {"sh", "bash", "dash", "ash", "zsh", "ksh", "mksh", "busybox"}
# A shell would silently drop a NUL, so it stays for ``validate_jobs`` to report.
_ESCAPES = {"\\": r"\\", "\n": r"\n", "\t": r"\t", "\0": "\0"}
_REFERENCE = re.compile(r"\$\$|\$\(([A-Za-z_][\w.-]*)\)")


def build_cron_command(command: str, text: str | None, environment: Mapping[str, str]) -> str:
    """Return a shell command that runs ``command`` as cron would: with the crontab's variables and SHELL, in HOME.

    The command's standard input contains only ``text``, which is the part of the crontab line after a '%'. Without this
    redirection, the command would read the worker's payload, and a command such as 'mail' would send it on.
    """
    shell = environment.get("SHELL") or "/bin/sh"
    # Cron always sets SHELL, which programs such as 'flock -c' use. It does not let a crontab set LOGNAME.
    variables = {**environment, "SHELL": shell}
    env = shlex.join(["env", *(f"{name}={value}" for name, value in variables.items() if name != "LOGNAME")])
    if text:
        lines = shlex.join(text.removesuffix("\n").split("\n"))
        outer = "/bin/sh"
        script = f"printf '%s\\n' {lines} | {_in_shell(shell, command)}"
    elif PurePosixPath(shell).name in POSIX_SHELLS:
        outer = shell
        script = f"exec </dev/null; {command}"
    else:
        # Other shells may not understand the redirection, so /bin/sh does it.
        outer = "/bin/sh"
        script = f"exec {_in_shell(shell, command)} </dev/null"
    # Like cronie, run nothing if HOME is missing. Relative paths would otherwise reach the worker's files.
    line = f"{env} {_in_shell(outer, f'cd || exit; {script}')}"
    return line if line.isprintable() else _on_one_line(f"exec {line}")


def _on_one_line(script: str) -> str:
    """Return a printable command that runs ``script``. printf restores its newlines, because dash lacks $'...'."""
    if script.isprintable():
        return _in_shell("/bin/sh", script)
    return shlex.join(["/bin/sh", "-c", 'eval "$(printf %b "$0")"', "".join(map(_escape, script))])


def _escape(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    return character if character.isprintable() else "".join(f"\\0{byte:03o}" for byte in character.encode())


def _in_shell(shell: str, script: str) -> str:
    return f"{shlex.quote(shell)} -c {shlex.quote(script)}"


def build_container_command(
    command: Sequence[str], directory: str, values: Mapping[str, str], own: Sequence[str]
) -> str:
    """Return a shell command that runs ``command`` as its container would.

    ``values`` maps each variable to its shell-quoted value. ``own`` lists the variables that the command sets itself.
    The others must come from the worker's environment.
    """
    env = ["env", *(f"{shlex.quote(name)}={values[name]}" for name in own)] if own else []
    program = " ".join([*env, *(expand_references(word, values) for word in command)])
    start = f"cd {shlex.quote(directory)} && " if directory else ""
    return _on_one_line(f"{start}exec {program} </dev/null")


def expand_references(text: str, values: Mapping[str, str]) -> str:
    """Quote ``text`` as one shell word, expanding $(NAME) as Kubernetes does.

    $$ is a literal dollar sign, and a reference to an unknown variable is left unchanged.
    """
    parts = []
    literal = ""  # the text since the last expanded reference, which is not quoted yet
    at = 0
    for found in _REFERENCE.finditer(text):
        literal += text[at : found.start()]
        at = found.end()
        reference = found[0]
        name = found[1]
        if reference == "$$":
            literal += "$"
        elif name not in values:
            literal += reference
        else:
            if literal:
                parts.append(shlex.quote(literal))
            parts.append(values[name])
            literal = ""
    literal += text[at:]
    # Empty text must still become a word: ''.
    if literal or not parts:
        parts.append(shlex.quote(literal))
    return "".join(parts)
