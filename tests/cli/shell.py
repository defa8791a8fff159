"""Run ``tenure`` the way a person does: as command lines in a shell, optionally in a terminal."""

from __future__ import annotations

import json
import os
import pty
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any


def join_lines(command: str) -> str:
    """Return a wrapped command as one line, after checking that a shell finds the same arguments in both."""
    joined = re.sub(r" \\\n +", " ", command)
    if joined != command:
        assert shlex.split(command.replace("\\\n", ""), comments=True) == shlex.split(joined, comments=True), command
    return joined


@dataclass(frozen=True)
class Output:
    status: int
    text: str

    @property
    def commands(self) -> list[str]:
        """The printed commands: those that end a line, including any comment, and those in quotes."""
        pattern = r"(?:^ *|^\w+ {2,}|: )(tenure [a-z](?:.* \\\n)*.*)$|'(tenure [a-z][^']*)'"
        return [join_lines(whole) or quoted for whole, quoted in re.findall(pattern, self.text, re.MULTILINE)]

    @property
    def unwrapped(self) -> str:
        return " ".join(self.text.split())

    def command(self, start: str) -> str:
        """Return the first printed command that starts with ``tenure`` and then ``start``."""
        found = [each for each in self.commands if each.startswith(f"tenure {start}")]
        assert found, self.text
        return found[0]

    def json(self) -> Any:
        return json.loads(self.text)


class Shell:
    """A 40-column shell whose environment names no sidecar and no tenant, so each command must name them itself."""

    def __init__(self, address: str, tenant: str) -> None:
        self.address = address
        self.tenant = tenant
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        # Without a local sidecar, a command that omits --address fails.
        self._environment = inherited | {"PATH": path, "COLUMNS": "40", "TENURE_ADDRESS": f"{address}.absent"}

    def tenure(self, arguments: str, *, status: int = 0, answer: str | None = None) -> Output:
        """Run a command against the sidecar and the tenant."""
        line = f"tenure --address {self.address} --tenant {self.tenant} {arguments}"
        return self.paste(line, status=status, answer=answer)

    def paste(self, line: str, *, status: int = 0, answer: str | None = None) -> Output:
        """Run a command line and check its exit status. With ``answer``, run it in a terminal and type that."""
        output = self._run_piped(line) if answer is None else self._run_in_terminal(line, answer)
        assert output.status == status and "Traceback" not in output.text, f"{line}\n{output.text}"
        return output

    def _run_piped(self, line: str) -> Output:
        done = subprocess.run(
            ["sh", "-c", line], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            env=self._environment, timeout=120, check=False,
        )  # fmt: skip
        return Output(done.returncode, done.stdout)

    def _run_in_terminal(self, line: str, answer: str) -> Output:
        ours, theirs = pty.openpty()
        os.write(ours, f"{answer}\n".encode())
        command = ["sh", "-c", line]
        with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=self._environment) as process:
            os.close(theirs)
            data = b""
            try:
                while chunk := os.read(ours, 65_536):
                    data += chunk
            except OSError:  # Linux reports EIO when the other side has closed the terminal.
                pass
            finally:
                os.close(ours)
        return Output(process.returncode, data.decode().replace("\r\n", "\n"))
