"""Limits processes to a share of one core each, as a container's CPU quota does. It needs Linux, but not root.

.. code-block:: python

    with CpuLimit(0.25) as limit:
        limit.add(voter.pid)    # again after each restart
        print(limit.method)     # "cgroup" or "signals"

The kernel enforces the quota if this process may create cgroups below its own. Otherwise a thread sends SIGSTOP to a
process that has used its quota, and SIGCONT in a later period. Either way, a process below its quota is never delayed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

PERIOD_US = 100_000  # the default of Kubernetes and Docker
POLL_S = 0.005
CGROUPS = Path("/sys/fs/cgroup")


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process. Raise ``OSError`` if the process is gone."""
    # This is the clock id that clock_getcpuclockid(3) returns. /proc counts only in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


class CpuLimit:
    """A quota for each added process. Leaving the ``with`` block lifts all quotas."""

    def __init__(self, share: float, *, use_cgroups: bool = True) -> None:
        """``share`` is the fraction of one core: 0.25 is the 250m of Kubernetes."""
        if share < 0.01:
            raise ValueError(f"a CPU share of {share} is too small: the minimum is 0.01")
        self.share = share
        parent = _find_writable_cgroup() if use_cgroups else None
        self.method = "cgroup" if parent else "signals"
        self._enforcer = _Cgroups(parent, share) if parent else _Signals(share)

    def __enter__(self) -> CpuLimit:
        return self

    def __exit__(self, *_: object) -> None:
        self._enforcer.close()

    def add(self, pid: int) -> None:
        """Give a process its own quota, until it exits. Ignore a process that is gone."""
        if pid <= 0:  # The kernel would take 0 for the caller.
            raise ValueError(f"{pid} is not a process id")
        with contextlib.suppress(ProcessLookupError):
            self._enforcer.add(pid)


def _find_writable_cgroup() -> Path | None:
    """Return the cgroup of this process, if it accepts children with a CPU quota."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            own = CGROUPS / controllers / path.lstrip("/")
            is_usable = "cpu" in controllers.split(",") or (not controllers and _delegates_cpu(own))
            if is_usable and os.access(own, os.W_OK):
                os.rmdir(tempfile.mkdtemp(prefix="tenure-", dir=own))
                return own
    return None


def _delegates_cpu(cgroup: Path) -> bool:
    control = cgroup / "cgroup.subtree_control"
    return control.exists() and "cpu" in control.read_text().split()


class _Cgroups:
    def __init__(self, parent: Path, share: float) -> None:
        self._parent = parent
        self._quota_us = round(share * PERIOD_US)
        self._groups: list[Path] = []

    def add(self, pid: int) -> None:
        group = Path(tempfile.mkdtemp(prefix="tenure-", dir=self._parent))
        self._groups.append(group)
        if (group / "cpu.max").exists():
            (group / "cpu.max").write_text(f"{self._quota_us} {PERIOD_US}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(self._quota_us))
        (group / "cgroup.procs").write_text(str(pid))

    def close(self) -> None:
        while self._groups:
            group = self._groups.pop()
            for pid in (group / "cgroup.procs").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    (self._parent / "cgroup.procs").write_text(pid)
            with contextlib.suppress(OSError):  # A process that is exiting cannot be moved, and keeps the group busy.
                group.rmdir()


@dataclass
class _Account:
    pid: int
    descriptor: int  # a pidfd, so that no signal can reach a later process with the same id
    allowed_s: float  # the CPU time at which the process is stopped
    is_stopped: bool = False


class _Signals:
    def __init__(self, share: float) -> None:
        self._quota_s = share * PERIOD_US / 1e6
        self._accounts: list[_Account] = []
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._enforce, name="cpu-limit", daemon=True)

    def add(self, pid: int) -> None:
        self._accounts.append(_Account(pid, os.pidfd_open(pid), read_cpu_seconds(pid) + self._quota_s))
        if not self._thread.is_alive():
            self._thread.start()

    def close(self) -> None:
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join()
        while self._accounts:
            account = self._accounts.pop()
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(account.descriptor, signal.SIGCONT)
            os.close(account.descriptor)

    def _enforce(self) -> None:
        period = time.monotonic_ns() // 1_000 // PERIOD_US
        while not self._closing.wait(POLL_S):
            earlier, period = period, time.monotonic_ns() // 1_000 // PERIOD_US
            for account in list(self._accounts):
                with contextlib.suppress(OSError):  # The process is gone.
                    self._settle(account, period - earlier)

    def _settle(self, account: _Account, new_periods: int) -> None:
        used_s = read_cpu_seconds(account.pid)
        if new_periods:
            # An overrun is paid back in the next periods. Unused time is not saved.
            account.allowed_s = min(account.allowed_s + new_periods * self._quota_s, used_s + self._quota_s)
        must_stop = used_s >= account.allowed_s
        if must_stop != account.is_stopped:
            signal.pidfd_send_signal(account.descriptor, signal.SIGSTOP if must_stop else signal.SIGCONT)
            account.is_stopped = must_stop
