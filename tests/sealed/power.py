"""Records a process's file operations with strace, and builds the directories that a power loss could leave.

The model is the weakest that POSIX allows. A write is durable after its file's sync, and a name after its directory's.
Any of the other operations may be lost, and a write may be torn at the border of a block.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.waiting import wait_until

BLOCK_BYTES = 4_096
_CALLS = "open,openat,write,pwrite64,ftruncate,fsync,fdatasync,rename,renameat,unlink,unlinkat,mkdir,mkdirat"
_LINE = re.compile(r"(\d+) +([\d.]+) (?:<\.\.\. \w+ resumed>)?(.*?)( <unfinished \.\.\.>)?")
_CALL = re.compile(r"(\w+)\((.*)\) += (\d+)\S*")
_TEXT = re.compile(r'[<"]([\\x0-9a-f]*)[>"]')
# SQLite rebuilds its shared memory, and the lock's content is only for messages.
_IGNORED = ("-shm", "/lock")

needs_strace = pytest.mark.skipif(not shutil.which("strace"), reason="needs Linux and strace: apt-get install strace")


def strace(trace):
    """Return the start of a command that appends to ``trace``. The traced program keeps the command's process id."""
    calls = ",".join(f"?{name}" for name in _CALLS.split(","))
    options = ["-D", "-f", "--seccomp-bpf", "-q", "-y", "-xx", "-ttt", "-s", str(8 << 20), "-e", f"trace={calls}"]
    return ["strace", *options, "-A", "-o", str(trace)]


def restart_traced(trace):
    """Replace this process with itself under strace, unless that has happened."""
    if "IS_TRACED" not in os.environ:
        os.execvpe("strace", [*strace(trace), *sys.orig_argv], os.environ | {"IS_TRACED": "1"})


def wait_for_end(trace, process_id):
    """Wait until the trace has all that a process did. strace outlives it."""
    wait_until(lambda: re.search(rb"\n%d +[\d.]+ \+\+\+ " % process_id, trace.read_bytes()[-20_000:]), 60)


class Call(NamedTuple):
    name: str
    texts: list[bytes]  # its paths and data
    arguments: str  # the rest
    result: int
    began_s: float
    earlier: int  # the number of calls that had ended when it began


def read_calls(trace, root):
    """Return the successful calls on ``root`` and below it, in the order in which they ended."""
    marker = "".join(f"\\x{byte:02x}" for byte in os.fsencode(root))
    calls = []
    unfinished = {}
    for line in trace.read_text().splitlines():
        thread, time, text, is_unfinished = _LINE.fullmatch(line).groups()
        start, began_s, earlier = unfinished.pop(thread, ("", float(time), len(calls)))
        if is_unfinished:
            unfinished[thread] = (text, began_s, earlier)
        elif marker in start + text and (call := _CALL.fullmatch(start + text)):
            arguments = re.sub(r"AT_FDCWD(<.*?>)?, ", "", call[2])
            texts = [bytes.fromhex(each.replace("\\x", "")) for each in _TEXT.findall(arguments)]
            path = Path(os.fsdecode(texts[0]))
            if path.is_relative_to(root) and not str(path).endswith(_IGNORED):
                name = re.sub(r"at$|64$|data", "", call[1])
                calls.append(Call(name, texts, _TEXT.sub("", arguments), int(call[3]), began_s, earlier))
    return calls


class _Inode:
    """The content of a file or directory that is durable, and the changes since."""

    def __init__(self, durable):
        self.durable = durable
        self.changes = []  # each with the number of its call

    def sync(self, earlier):
        self.durable = self.build(lambda number: number < earlier)
        self.changes = [each for each in self.changes if each[0] >= earlier]

    def build(self, is_kept):
        content = self.durable.copy()
        for number, change in self.changes:
            if is_kept(number):
                self.apply(content, *change)
        return content


class _File(_Inode):
    def apply(self, content, offset, data):
        """Write the data. None truncates the file."""
        content.extend(bytes(max(0, offset - len(content))))
        content[offset : None if data is None else offset + len(data)] = data or b""


class _Directory(_Inode):
    def apply(self, content, inode, old_name, new_name):
        if content.get(old_name) is inode:
            del content[old_name]
        if new_name:
            content[new_name] = inode


class Disk:
    """The files below ``root``, which was empty before the first call."""

    def __init__(self, root):
        self._root = root
        self._inodes = {root: _Directory({})}  # by current path
        self._open = {}  # by descriptor: the inode and the offset

    def replay(self, calls, is_removed=lambda path: False):
        """Apply the calls. Before each sync takes effect, yield its path and time. ``is_removed`` ignores a sync."""
        for number, call in enumerate(calls):
            path = Path(os.fsdecode(call.texts[0]))
            if call.name != "fsync":
                self._apply(number, call, path)
                continue
            name = str(path.relative_to(self._root))
            yield name, call.began_s
            if not is_removed(name):
                self._open[int(call.arguments.partition("(")[0])][0].sync(call.earlier)

    def _apply(self, number, call, path):
        numbers = [int(each) for each in re.findall(r"\d+", call.arguments)]
        if call.name in ("open", "mkdir"):
            if path not in self._inodes:
                self._inodes[path] = _Directory({}) if call.name == "mkdir" else _File(bytearray())
                self._inodes[path.parent].changes.append((number, (self._inodes[path], None, path.name)))
            if call.name == "open":
                self._open[call.result] = [self._inodes[path], 0]
            if "O_TRUNC" in call.arguments:
                self._inodes[path].changes.append((number, (0, None)))
        elif call.name in ("unlink", "rename"):
            inode = self._inodes.pop(path)
            new_name = None
            if call.name == "rename":
                new_name = Path(os.fsdecode(call.texts[1])).name  # The stores rename only within a directory.
                self._inodes[path.with_name(new_name)] = inode
            self._inodes[path.parent].changes.append((number, (inode, path.name, new_name)))
        elif call.name == "ftruncate":
            self._open[numbers[0]][0].changes.append((number, (numbers[1], None)))
        else:
            opened = self._open[numbers[0]]
            offset = numbers[2] if call.name == "pwrite" else opened[1]
            opened[1] += call.result * (call.name == "write")
            data = call.texts[1][: call.result]
            while data:
                size = BLOCK_BYTES - offset % BLOCK_BYTES
                opened[0].changes.append((number, (offset, data[:size])))
                offset += size
                data = data[size:]

    def cut_power(self, keeps_name, keeps_write):
        """Return what is left if the two functions decide about each change that is not durable.

        The result has each file's content by its relative path, and None for a directory.
        """

        def walk(inode, path):
            if isinstance(inode, _File):
                yield path, bytes(inode.build(lambda _: keeps_write()))
                return
            yield path, None
            for name, child in inode.build(lambda _: keeps_name()).items():
                yield from walk(child, path / name)

        return dict(walk(self._inodes[self._root], Path()))


def write_files(root, files):
    shutil.rmtree(root, ignore_errors=True)
    for path, content in files.items():
        if content is None:
            (root / path).mkdir(mode=0o700)
        else:
            (root / path).write_bytes(content)


def read_files(root):
    paths = (path for path in (root, *root.rglob("*")) if not str(path).endswith(_IGNORED))
    return {path.relative_to(root): path.read_bytes() if path.is_file() else None for path in paths}
