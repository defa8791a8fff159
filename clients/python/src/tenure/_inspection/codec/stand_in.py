"""The replacement for a stored object whose class this process has not loaded."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import Any, NamedTuple

from tenure._inspection.codec.loaded_classes import ClassReference


class Stored(NamedTuple):
    """An object as it was stored: a tag, its class, and what the decoder needs to build it."""

    tag: str
    reference: ClassReference
    parts: list[Any]


class StandIn:
    """Replaces a stored object whose class is not loaded. Its fields are readable as attributes and as items.

    If a stand-in is stored again, the stored data still names the original class. A stand-in defines no ``get``,
    ``keys`` or ``items`` methods, because those are common field names. If the original object was a container, the
    container's methods are available.
    """

    __slots__ = ("_content", "_fields", "_stored")

    def __init__(self, stored: Stored, fields: dict[str, Any], content: Any = None) -> None:
        self._stored = stored
        self._fields = fields
        self._content = content

    def __getattr__(self, name: str) -> Any:
        # `copy` and `pickle` look up attributes before the slots are set, and reading those below would recurse.
        if name.startswith("__") or name in StandIn.__slots__:
            raise AttributeError(name)
        if name in self._fields:
            return self._fields[name]
        if isinstance(self._content, dict) and name in self._content:
            return self._content[name]
        if self._content is not None and hasattr(self._content, name):
            return getattr(self._content, name)
        module, cls = self._stored.reference[:2]
        raise AttributeError(
            f"The stored {cls} has no field {name!r}. Its methods and properties are missing because its class was "
            f"not loaded. Import or define {module}.{cls} before the step."
        )

    def _data(self) -> Any:
        """Return the value that the original wrapped, such as a list's items, or else its public fields."""
        if self._content is not None:
            return self._content
        return {name: each for name, each in self._fields.items() if not name.startswith("_")}

    def __getitem__(self, key: Any) -> Any:
        return self._fields[key] if isinstance(key, str) and key in self._fields else self._data()[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._data())

    def __len__(self) -> int:
        return len(self._data())

    def __bool__(self) -> bool:
        return self._content is None or bool(self._content)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, StandIn):
            return self._stored == other._stored
        return self._content is not None and bool(self._content == other)

    def __hash__(self) -> int:
        comparable = self._content is not None and isinstance(self._content, Hashable)
        return hash(self._content if comparable else self._stored.reference)

    def __repr__(self) -> str:
        return f"<stand-in for {self._stored.reference[1]}: {self._data()!r}>"

    def model_dump(self, **_options: object) -> Any:
        """Return the fields as dicts and lists. pydantic's options are accepted and ignored."""
        return _dump(self._data())


def _dump(value: Any) -> Any:
    """Convert the stand-ins and models in a value to plain data, as pydantic's ``model_dump`` does."""
    if isinstance(value, StandIn) or hasattr(type(value), "model_dump"):
        return value.model_dump()
    if type(value) is dict:
        return {key: _dump(each) for key, each in value.items()}
    return type(value)(map(_dump, value)) if type(value) in (list, tuple) else value


def stored_form_of(stand_in: StandIn) -> Stored:
    return stand_in._stored
