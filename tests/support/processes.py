"""The state of other processes."""

import subprocess
from pathlib import Path


def alive(pid: int | str) -> bool:
    """Return whether a process still runs. A zombie has ended, although nobody has collected its status."""
    if not Path("/proc/self").exists():
        return _ps(pid)[:1] not in ("", "Z")
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):  # a process can vanish between the open and the read
        return False


def _ps(pid: int | str) -> str:
    command = ["ps", "-o", "stat=", "-p", str(pid)]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
