"""Replaces a method of a built-in class. Only `tenure.testing.explore` does that."""

from __future__ import annotations

import ctypes
import gc


def replace_builtin_method(kind: type, name: str, method: object) -> None:
    """Replace a method of a built-in class in place, which `setattr` does not allow.

    A subclass is no alternative: it would not reach modules that have imported the class, and would break type checks.
    """
    namespace = gc.get_referents(vars(kind))[0]  # the dict behind the read-only proxy
    namespace[name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))
