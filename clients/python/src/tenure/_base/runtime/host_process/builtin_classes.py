"""Replaces a method of a built-in class. Only `tenure.testing.explore` does that."""

from __future__ import annotations

import ctypes
import gc

__all__ = ["replace_builtin_method"]


def replace_builtin_method(kind: type, name: str, method: object) -> None:
    """Change a built-in class. A subclass would miss the modules that have imported it, and break checks of types."""
    namespace = gc.get_referents(vars(kind))[0]  # the dict behind the read-only proxy
    namespace[name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))
