"""A command as process 1 of a PID namespace of its own, as in a container."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence

import psutil
import pytest

from tests.support.waiting import wait_until

UNSHARE = ["unshare", *([] if os.getuid() == 0 else ["--user", "--map-root-user"]), "--pid", "--fork", "--mount-proc"]
# A command says this when its connection takes a second. That depends on the machine, not on the signal.
SLOW_START = re.compile(r"\Atenure: waiting for the sidecar at \S+ \(up to \d+ s\)\n")


class Container:
    """Use it as a context manager: its end ends everything in it."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], check=False).returncode:
            pytest.skip("needs Linux, and root or user namespaces")
        self.outside = subprocess.Popen(
            [*UNSHARE, *command], env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        wait_until(lambda: psutil.Process(self.outside.pid).children(), 30)
        self.first = psutil.Process(self.outside.pid).children()[0]

    def __enter__(self) -> Container:
        return self

    def __exit__(self, *_: object) -> None:
        if self.first.is_running():
            self.first.kill()
        self.outside.communicate()

    def inside(self) -> list[str]:
        """All other processes, zombies too."""
        return [f"{each.pid} {each.name()} {each.status()}" for each in self.first.children(recursive=True)]

    def stopped(self, number: int) -> tuple[int, str]:
        """By a signal to process 1: its exit status, and what it said."""
        self.first.send_signal(number)
        _, said = self.outside.communicate(timeout=60)
        return self.outside.returncode, SLOW_START.sub("", said)
