"""A Debian guest under software emulation. It has no network card, and takes commands on a serial port."""

from __future__ import annotations

import base64
import re
import select
import shutil
import subprocess
import time
from pathlib import Path

from sidecar.dev.processes import tie_to_parent

WAIT_S = 600
QEMU = [
    *(shutil.which("qemu-system-x86_64"), "-nodefaults", "-accel", "tcg", "-smp", "2", "-m", "4G"),
    *("-nic", "none", "-display", "none", "-device", "virtio-rng-pci"),
    *("-kernel", "kernel", "-initrd", "initrd", "-drive", "file=disk.img,format=raw,if=virtio"),
    # Without address randomization, QEMU can reuse the code that it translated for an earlier process.
    *("-append", "root=/dev/vda rw console=ttyS0 norandmaps"),
    *("-serial", "file:console.log", "-serial", "stdio", "-serial", "file:ttyS2.log"),
]


class Guest:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def boot(self) -> None:
        self._qemu = subprocess.Popen(
            tie_to_parent(QEMU), cwd=self._directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self._read_answer(WAIT_S)

    def cut_power(self) -> None:
        """Lose everything that the guest's kernel has not written to its disk."""
        with self._qemu:
            self._qemu.kill()

    def reboot(self) -> None:
        before = self.run("cat /proc/sys/kernel/random/boot_id")
        # The script never ends, so the next answer is the shell's greeting after the boot.
        self.run("systemctl reboot; tail -f /dev/null")
        assert self.run("cat /proc/sys/kernel/random/boot_id") != before

    def run(self, script: str, status: int = 0, timeout_s: float = WAIT_S) -> str:
        """Run a script as root, check its exit status, and return its output."""
        print(f"\n{time.strftime('%X')} $ {script[:300]}", flush=True)
        self._qemu.stdin.write(base64.b64encode(script.encode()) + b"\n")
        self._qemu.stdin.flush()
        found, output = self._read_answer(timeout_s)
        assert found == status, f"status {found} from {script}:\n{output}"
        return output

    def wait_for_line(self, command: str, pattern: str) -> str:
        """Return the first line that matches in the output of a command that follows a log."""
        follow = f"exec 3< <(exec timeout {WAIT_S // 2} {command} 2>&1)"
        return self.run(f"{follow}; grep -m1 -E '{pattern}' <&3; kill $! 2>/dev/null || true")

    def read_reported(self) -> list[str]:
        """Return the complete lines that programs have written to /dev/ttyS2 since the power came on."""
        return (self._directory / "ttyS2.log").read_text().split("\n")[:-1]

    def _read_answer(self, timeout_s: float) -> tuple[int, str]:
        deadline_s = time.monotonic() + timeout_s
        output = ""
        while not (end := re.search(r"@@ (\d+)\n", output[-16:])):
            readable, _, _ = select.select([self._qemu.stdout], [], [], max(0, deadline_s - time.monotonic()))
            chunk = self._qemu.stdout.read1().decode(errors="replace") if readable else ""
            if not chunk:
                # A late answer would be mistaken for that of the next script.
                self.cut_power()
                raise AssertionError(f"the guest does not answer: see {self._directory}/console.log")
            print(chunk, end="", flush=True)
            output += chunk
        return int(end[1]), output.removesuffix(end[0]).strip()
