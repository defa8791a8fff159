"""Builds an error from its JSON records. exceptions.py describes the format."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from types import EllipsisType
from typing import Any, NoReturn

from tenure._inspection.codec import object_state
from tenure._inspection.codec.decoder import Decoder
from tenure._inspection.codec.error_classes import find_error_class, import_library, is_library
from tenure._inspection.codec.error_state import create_error, write_state
from tenure._inspection.codec.library_objects import find_form
from tenure._inspection.codec.loaded_classes import ClassReference
from tenure._inspection.codec.stand_in import Stored
from tenure._inspection.library_errors.error_outcomes import restore_outcomes
from tenure._jobs.library_errors.provider_errors import restore_origin


class Omitted:
    """Stands for an object that an error's message shows, such as a connection."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


class ErrorDecoder(Decoder):
    """Decodes one error. The classes in ``known`` need no search."""

    def __init__(
        self, classes: list[Any], records: list[dict[str, Any]], known: Mapping[ClassReference, type] | None = None
    ) -> None:
        # A `NotNow` can hold the value ``...``. No module has its class by name, so pass that class as the hint.
        super().__init__(classes, hint=EllipsisType)
        self._records = records
        self._known = dict(known or {})
        self._built: dict[int, BaseException] = {}
        for module, *_ in self._references:
            import_library(module)

    def build(self, number: int) -> BaseException:
        """Return the error of the record with this number. Each is built only once."""
        if number not in self._built:
            record = self._records[number]
            error = create_error(self._find_error_class(record["class"]), self.decode(record["parts"]))
            self._built[number] = error  # Its data may refer back to it.
            try:
                self._fill(error, record)
            except Exception:
                # The caller may ignore this failure, and a later reference must not get the half-built error.
                del self._built[number]
                raise
        return self._built[number]

    def _find_error_class(self, index: int) -> type:
        reference = self._references[index]
        if reference not in self._known:
            self._known[reference] = find_error_class(reference)
        cls = self._known[reference]
        if object_state.has(cls, "__del__") and not is_library(cls.__module__):
            raise TypeError("stored data must not cause a finalizer to run")
        return cls

    def _fill(self, error: BaseException, record: dict[str, Any]) -> None:
        """Give a new error its arguments, causes and attributes, and the facts that came from its traceback."""
        # Assign through the descriptors of BaseException, because a frozen dataclass rejects `setattr`.
        fields = vars(BaseException)
        fields["args"].__set__(error, self.decode(record["args"]))
        for link in record.keys() & {"__cause__", "__context__"}:
            with suppress(Exception):  # A handler cannot test for a cause whose class it has not loaded.
                fields[link].__set__(error, self.build(record[link]))
        state = self.decode(record["state"])
        object_state.add_defaults(type(error), state)
        write_state(error, state)
        if "origin" in record:
            restore_origin(error, record["origin"])
        if "outcomes" in record:
            restore_outcomes(error, record["outcomes"])

    def decode(self, node: Any) -> Any:
        match node:
            case ["error", number]:
                return self.build(number)
            case ["class", index]:
                return self._find_loaded(index)
            case ["latin-1", text]:
                return text.encode("latin-1")
            case ["omitted", text]:
                return Omitted(text)
            case ["library", index, parts]:
                found = find_form(self._find_loaded(index))
                if found is None:
                    raise LookupError(self._references[index])
                cls, form = found
                return form.build(cls, *self.decode(parts))
        return super().decode(node)

    def _find_loaded(self, index: int) -> type:
        cls: type | None = self._finder.find(self._references[index])
        if cls is None:
            raise LookupError(self._references[index])
        return cls

    def _stand_in(self, stored: Stored, fields: dict[str, Any], content: Any = None) -> NoReturn:
        """Fail instead of using a stand-in: an error whose data has a missing class cannot be rebuilt."""
        raise LookupError(stored.reference)
