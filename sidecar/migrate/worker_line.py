"""Builds worker commands that start a program as its old scheduler did, with the same shell, directory and input."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

# Shells in which 'exec </dev/null' redirects standard input for all following commands.
POSIX_SHELLS = {"sh", "bash", "dash", "ash", "zsh", "ksh", "mksh", "busybox"}
# A shell would silently drop a NUL, so it stays for ``validate_jobs`` to report.
_ESCAPES = {"\\": r"\\", "\n": r"\n", "\t": r"\t", "\0": "\0"}
# Kubernetes reads a reference up to the first ')', and expands nothing inside it.
_REFERENCE = re.compile(r"(\$\$|\$\([^)]*\))")
SHELL_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# Every worker or its shell has these. In a container, they come from the image, whose variables are not expanded.
_AMBIENT = re.compile(r"HOME|HOSTNAME|PATH|(OLD)?PWD|IFS|PS[124]|PPID|OPTIND|LINENO|RANDOM|SECONDS|E?UID|SHLVL|_")


def build_cron_command(command: str, text: str | None, environment: Mapping[str, str], user: str) -> str:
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
    script = f"cd || exit; {script}"
    if user:
        name = shlex.quote(user.partition(":")[0])  # BSD allows user:group.
        rejection = f"echo start this worker as {name} >&2; exit 78"
        script = f'[ "$(PATH=/usr/bin:/bin:$PATH id -un)" = {name} ] || {{ {rejection}; }}; {script}'
    line = f"{env} {_in_shell(outer, script)}"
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


@dataclass
class ContainerVariables:
    """A container's variables, for a shell command that expands $(NAME) as Kubernetes does."""

    # The names that only their own definition supplies. An earlier reference to one stays text.
    reserved: set[str]
    # Each variable that has been defined so far, as a shell word.
    words: dict[str, str] = field(default_factory=dict)
    # The variables that the command sets, as the manifest wrote them. The others come from the worker.
    literals: dict[str, str] = field(default_factory=dict)
    required: list[str] = field(default_factory=list)
    # The references that the manifest does not resolve. A secret, a config map or a service may have done so.
    undefined: list[str] = field(default_factory=list)

    def define(self, name: str, text: str) -> None:
        self.words[name] = self._expand(text)
        self.literals[name] = text

    def inherit(self, name: str, *, optional: bool) -> None:
        """Take a variable from the worker. Like its pod, the command does not start without a required one."""
        self.words[name] = _value_or_reference(name)
        self.literals.pop(name, None)
        if not optional:
            self.required.append(name)

    def build_command(self, command: Sequence[str], directory: str) -> str:
        """Return a shell command that runs ``command`` as its container would."""
        env = ["env", *(f"{shlex.quote(name)}={self.words[name]}" for name in self.literals)] if self.literals else []
        steps = [f': "${{{name}?give it to the worker}}"' for name in self.required]
        if directory:
            steps.append(f"cd {shlex.quote(directory)}")
        steps.append(" ".join(["exec", *env, *map(self._expand, command), "</dev/null"]))
        return _on_one_line(" && ".join(steps))

    def _expand(self, text: str) -> str:
        """Quote ``text`` as one shell word. $$ is a dollar sign, and a reference without a value stays text."""
        word = ""
        literal = ""  # the text since the last expanded reference, which is not quoted yet
        for position, part in enumerate(_REFERENCE.split(text)):
            if position % 2 == 0:
                literal += part
            elif part == "$$":
                literal += "$"
            elif value := self._look_up(part[2:-1]):
                word += (shlex.quote(literal) if literal else "") + value
                literal = ""
            else:
                literal += part
        return word + shlex.quote(literal) if literal or not word else word

    def _look_up(self, name: str) -> str:
        if name in self.words:
            return self.words[name]
        if name in self.reserved or _AMBIENT.fullmatch(name):
            return ""
        self.undefined.append(name)
        return _value_or_reference(name) if SHELL_NAME.fullmatch(name) else ""


def _value_or_reference(name: str) -> str:
    return f'"${{{name}-\\$({name})}}"'
