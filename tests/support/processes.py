"""The state of other processes."""

from pathlib import Path


def alive(pid: int | str) -> bool:
    """Return whether a process still runs. A zombie has ended, although nobody has collected its status."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):  # a process can vanish between the open and the read
        return False
