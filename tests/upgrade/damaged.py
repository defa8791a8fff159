"""``tenure`` whose replicated state is damaged once a file is there: by a command that no other node has.

Run as a file, with the path of that file and the arguments of ``tenure``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from sidecar.cli import main
from sidecar.core.commands import Request, SetTzdata, Stamp
from sidecar.core.kernel.events import Event
from sidecar.core.kernel.results import Result
from sidecar.core.machine import Machine


def damage(machine: Any, sign: Path) -> None:
    apply = machine.apply

    def apply_with_damage(self: Machine, stamp: Stamp, request: Request) -> tuple[Result, Sequence[Event]]:
        if sign.exists():
            sign.unlink()
            apply(self, stamp, Request(command=SetTzdata(version="damaged")))
        result: tuple[Result, Sequence[Event]] = apply(self, stamp, request)
        return result

    machine.apply = apply_with_damage


if __name__ == "__main__":
    damage(Machine, Path(sys.argv.pop(1)))
    main()
