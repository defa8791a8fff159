"""The exception that the file parsers raise."""

from __future__ import annotations


class FileError(Exception):
    """An input file is unusable. The message says where and why, and ``todo`` says how to fix it."""

    def __init__(self, message: str, *, reason: str = "USAGE", todo: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        self.todo = todo
