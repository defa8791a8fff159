"""Takes exceptions apart and creates them again, without their constructors, whose parameters are unknown."""

from __future__ import annotations

from contextlib import suppress
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any

from tenure._inspection.codec.loaded_classes import derives, find_loaded

# These cannot be assigned, or refer to an arbitrary object of the program.
_SKIPPED = (vars(BaseExceptionGroup)["message"], vars(BaseExceptionGroup)["exceptions"], vars(AttributeError)["obj"])


def read_parts(error: Any) -> list[Any]:
    """Return the values that `create_error` needs."""
    if isinstance(error, BaseExceptionGroup):
        return [error.message, list(error.exceptions)]
    if derives(type(error), "pydantic_core", "ValidationError"):
        hides_input = "input_value=" not in str(error)
        return [error.title, error.errors(include_input=not hides_input), hides_input]
    if derives(type(error), "urllib.error", "HTTPError"):
        return [error.filename, error.code, error.msg, error.hdrs, error.fp]
    return []


def create_error(cls: Any, parts: list[Any]) -> Any:
    """Create an error from the result of `read_parts`, still without its attributes."""
    if derives(cls, "pydantic_core", "ValidationError"):
        return _create_validation_error(cls, parts)
    if derives(cls, "urllib.error", "HTTPError"):
        error = OSError.__new__(cls)
        find_loaded("urllib.error", "HTTPError").__init__(error, *parts)
        return error
    # Use the nearest built-in ``__new__``, because one that is written in Python may take other parameters.
    native = cls
    while not isinstance(vars(native).get("__new__"), BuiltinFunctionType):
        native = native.__base__
    return native.__new__(cls, *parts)


def _create_validation_error(cls: Any, parts: list[Any]) -> Any:
    title, lines, hides_input = parts
    details = list(map(_validation_line, lines))
    # pydantic words its messages differently for Python and JSON input. The kind is not stored, so try Python first.
    error = cls.from_exception_data(title, details, "python", hides_input)
    has_same_wording = [each["msg"] for each in error.errors()] == [each["msg"] for each in lines]
    return error if has_same_wording else cls.from_exception_data(title, details, "json", hides_input)


def _validation_line(line: dict[str, Any]) -> dict[str, Any]:
    """Convert an item of ``ValidationError.errors()`` into the form that ``from_exception_data`` accepts."""
    if "url" in line:  # Only pydantic's own kinds of errors have one.
        return line
    custom_error = find_loaded("pydantic_core", "PydanticCustomError")
    return line | {"type": custom_error(line["type"], line["msg"], line.get("ctx"))}


def read_state(error: BaseException) -> dict[str, Any]:
    """Return an error's attributes, including slots and built-in fields such as ``errno``."""
    state = dict(vars(error))
    if derives(type(error), "urllib.error", "HTTPError"):  # It wraps a file, and caches that file's methods.
        state = {
            name: each for name, each in state.items() if name not in ("fp", "file", "_closer") and not callable(each)
        }
    for name, slot in _list_slots(type(error)).items():
        with suppress(AttributeError):
            value = slot.__get__(error)
            # An unset built-in field reads as None, but assigning None would add it to the message.
            is_unset_builtin = value is None and "__slots__" not in vars(slot.__objclass__)
            if not is_unset_builtin:
                state[name] = value
    return state


def write_state(error: BaseException, state: dict[str, Any]) -> None:
    slots = _list_slots(type(error))
    for name, value in state.items():
        if name in slots:
            slots[name].__set__(error, value)
        else:
            vars(error)[name] = value


def _list_slots(cls: type) -> dict[str, MemberDescriptorType]:
    """Return the descriptors of the attributes that an error keeps outside its ``__dict__``, by name."""
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        members.update(vars(base))
    slots = {name: each for name, each in members.items() if type(each) is MemberDescriptorType}
    return {name: each for name, each in slots.items() if each not in _SKIPPED and name != "__weakref__"}
