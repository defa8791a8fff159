"""The lines of code that a message offers for an input. No message shows a value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tenure._inspection.changes.objects import is_library
from tenure._inspection.codec.object_state import is_native

CLASSES_SHOWN_MAX = 8
WHICH_FIELD = (
    ". FIELD is the one that may differ, which `explore` prints. Without it, no other field is compared either"
)


def advise_varies(names: Sequence[str], decorator: str = "", key: Sequence[str] = ()) -> str:
    """``decorator`` says how to give the call options, with {} in their place, unless it has a decorator."""
    given = {"key": list(key), "varies": list(dict.fromkeys(names))}
    options = ", ".join(f"{name}={each if each[1:] else each[0]!r}" for name, each in given.items() if each)
    return (decorator or "pass {} to its decorator").replace("{}", options.replace("'", '"'))


def explain_undeclared(call: str, undeclared: Mapping[str, tuple[type, str]], otherwise: str) -> str:
    """``undeclared`` is that of `Reader`, and ``otherwise`` the remedy that needs no mark."""
    by_class = {cls: (name, error) for name, (cls, error) in reversed(list(undeclared.items()))}
    classes = list(reversed(by_class))[:CLASSES_SHOWN_MAX]
    inputs = ", ".join(_describe(cls, *by_class[cls]) for cls in classes)
    markable = [cls for cls in classes if cls.__module__ != "builtins" and not by_class[cls][1]]
    readable = [cls for cls in markable if not is_native(cls)]
    as_data = [f"add {_list_marks('data', readable)}"] * bool(readable)
    as_data += ["pass plain data in place of the object"] * (readable != classes)
    as_resource = f"add {_list_marks('resource', markable)}, or " * (markable == classes)
    return (
        f"{call} was not called, because nothing says whether to compare {inputs}. If a replay must have the same "
        f"values there, {', or '.join(as_data)}. If they never say which work a call is, {as_resource}{otherwise}"
    )


def _describe(cls: type, name: str, error: str) -> str:
    module = f"{cls.__module__}." if is_library(cls.__module__) and cls.__module__ != "builtins" else ""
    return f"{name} ({module}{cls.__name__}{f', whose reading has raised {error}' if error else ''})"


def _list_marks(kind: str, classes: Sequence[type]) -> str:
    return " and ".join(f"tenure.{kind}({cls.__name__})" for cls in classes)
