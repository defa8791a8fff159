"""Records the holder of a lock file, whose name may be that of somebody else's file."""

import os
import re


def record_owner(lock: int) -> bool:
    """Write this process's id to a lock file. Return False, and write nothing, if the file holds anything else."""
    content = os.pread(lock, 20, 0)
    # Accept an empty file, an earlier process id, or the NUL bytes that a power failure can leave.
    if not re.fullmatch(rb"[0-9\0]{0,10}\n?", content):
        return False
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return True
