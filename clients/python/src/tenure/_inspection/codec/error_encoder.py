"""Converts an error into JSON records, without credentials. exceptions.py describes the format.

Each part has a kind of *content*, which its inner parts inherit: the application's OWN data, a service's ANSWER, or a
SECRET. A secret text is masked there, and wherever else the error quotes it.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from enum import Enum, auto
from types import SimpleNamespace
from typing import Any

from tenure._base.credentials import MASK, find_labelled_secrets, is_credential, mask_error, mask_text, name_of_pair
from tenure._base.stored_response import summarize_response
from tenure._inspection.codec import object_state
from tenure._inspection.codec.encoder import Encoder, Unbounded, Unsupported
from tenure._inspection.codec.error_classes import is_library, reference_to_error
from tenure._inspection.codec.error_decoder import Omitted
from tenure._inspection.codec.error_state import read_parts, read_state
from tenure._inspection.codec.library_objects import find_form
from tenure._inspection.codec.loaded_classes import ClassReference, reference_to
from tenure._inspection.codec.orm_objects import is_promise, is_query
from tenure._inspection.codec.standard_types import base_of
from tenure._inspection.library_errors.error_outcomes import list_outcomes
from tenure._jobs.library_errors.provider_errors import framework_origin

CAUSES_MAX = 20
# A shorter credential is masked only where it is a whole value, because it may also be part of a word.
QUOTED_SECRET_MIN = 6
# A credential that spans the place of a cut is masked first.
CUT_MARGIN = 4_096
ITEM_LENGTH = 100
_CLIENT = re.compile(r"(\w*_)?(client|session|conn|connection|pgconn|pool|requestor)")
_SECRET_HEADER = re.compile(r"(.*[-_])?(cookie|authorization|auth|api.?key)|.*-token", re.IGNORECASE)
_BODY_NAMES = ("body", "errors")


class _Content(Enum):
    OWN = auto()
    # A service's answer, in which a field named "password" usually says what is wrong with the password.
    ANSWER = auto()
    SECRET = auto()


class ErrorEncoder(Encoder):
    """Encodes one error. It masks the texts in ``secrets``, and adds the credentials that it finds."""

    def __init__(self, text_limit: int, secrets: set[str]) -> None:
        super().__init__()
        self.has_cut = False
        self.error_classes: dict[ClassReference, type] = {}
        self._limit = text_limit
        self._secrets = secrets
        self._errors: list[BaseException] = []  # in the order of their records
        self._numbers: dict[int, int] = {}  # each error's position in that list, by its id
        self._content = _Content.OWN  # of the current part
        self._may_omit = False  # whether the current part is left out if it cannot be stored
        self._message = ""  # of the current error

    def encode_error(self, first: BaseException) -> list[dict[str, Any]]:
        """Return the records of an error, of the errors among its data, and of their causes."""
        self._register_error(first)
        # The list grows while it is read, by the errors among the data, such as the members of a group.
        records = [self._encode_record(each, is_cause=False) for each in self._errors]
        self._add_causes(records)
        return records

    def _add_causes(self, records: list[dict[str, Any]]) -> None:
        """Link each record to its causes, and append their records. A cause that cannot be stored gets an empty one."""
        required = len(records)
        # `_register_error` appends to the list, so the loop reaches the causes of causes too.
        for number, error in enumerate(self._errors):
            is_only_a_cause = number >= required
            if is_only_a_cause:
                records.append({})
                with suppress(Exception):
                    records[number] = self._encode_record(error, is_cause=True)
            for link in ("__cause__", "__context__"):
                other = getattr(error, link)
                if other is not None and len(self._errors) < required + CAUSES_MAX:
                    records[number][link] = self._register_error(other)

    def _register_error(self, error: BaseException) -> int:
        """Return the number of an error's record, and queue the error if it is new."""
        if id(error) not in self._numbers:
            self._numbers[id(error)] = len(self._errors)
            self._errors.append(error)
        return self._numbers[id(error)]

    def _encode_record(self, error: BaseException, *, is_cause: bool) -> dict[str, Any]:
        reference = reference_to_error(type(error))
        self.error_classes[reference] = type(error)
        # Set the state for `_encode`. Only the application's own error must keep all of its data.
        self._message = str(error)
        is_from_library = is_library(reference[0])
        self._may_omit = is_cause or is_from_library
        self._content = _Content.ANSWER if is_from_library else _Content.OWN
        record = {
            "class": self._register_class(reference),
            "parts": self._encode(read_parts(error), form="", key=None),
            "state": self._encode(read_state(error), form="", key=None),
            "args": self._encode(vars(BaseException)["args"].__get__(error), form="", key=None),
        }
        # These follow from the traceback, which is not stored.
        if not is_cause:
            record["outcomes"] = list_outcomes(error)
        if origin := framework_origin(error):
            record["origin"] = origin
        return record

    def _encode(self, value: Any, form: str, key: object) -> Any:
        """Encode one part with its credentials masked. Omit a client, and an optional part that cannot be stored."""
        if is_promise(type(value)) and object_state.has(type(value), "casefold"):  # a lazily translated message
            return self._encode(str(value), form, key)
        # A dict's key is passed as its own key, and must not be masked as if it were the credential that it names.
        name = key if isinstance(key, str) and key is not value else ""
        if _is_client(name, value):
            return self._omit(value)

        # These settings apply to this part and to those inside it, and are restored afterwards.
        outer_content = self._content
        outer_may_omit = self._may_omit
        depth = len(self._path)
        self._content = self._content_of(name)
        if self._content is _Content.SECRET:
            self._may_omit = True
        try:
            return super()._encode(self._mask_and_cut(value), form, key)
        except (Unsupported, Unbounded):
            del self._path[depth:]
            if name == "response" and hasattr(value, "status_code"):  # An SDK's own response may hold a stream.
                head = SimpleNamespace(status_code=value.status_code, headers=getattr(value, "headers", {}))
                return self._encode(head, form="", key=None)
            if self._may_omit or object_state.holds_access(value):
                return self._omit(value)
            raise
        finally:
            self._content = outer_content
            self._may_omit = outer_may_omit

    def _encode_private(self, name: str, value: object, *, optional: bool) -> Any:
        """Encode a private attribute like any other, because `_encode` already masks and omits by name."""
        return self._encode(value, ".{}", name)

    def _encode_compound(self, value: Any, cls: type) -> Any:
        """Encode the objects that only errors may contain, such as other errors, classes, requests and responses."""
        if isinstance(value, BaseException):
            return ["error", self._register_error(value)]
        if isinstance(value, type):
            return ["class", self._register_class(reference_to(value))]
        if cls is Omitted:
            return self._omit(value)
        if cls is bytes:  # As text, a body is smaller, and its stored form is not masked or cut a second time.
            return ["latin-1", value.decode("latin-1")]
        if found := find_form(cls):
            base, form = found
            if form.is_request:
                # A request's headers are not stored, but a message may quote the credentials in them.
                self._remember_secrets(value.headers or {})
            self._content = _Content.ANSWER
            class_index = self._register_class(reference_to(base))
            return ["library", class_index, self._encode(form.split(value), form="", key=None)]
        if response := summarize_response(value):
            return self._encode(response, form="", key=None)
        name = name_of_pair(value) if cls in (list, tuple) else ""
        if name and self._content_of(name) is _Content.SECRET:
            # In a pair such as ("Authorization", "..."), the first item names the second, which is then masked.
            return [cls.__name__, self._encode(value[0], form="", key=None), self._encode(value[1], form="", key=name)]
        # A named tuple is encoded by position, so `_encode` never sees the names that reveal its credentials.
        if isinstance(value, tuple):
            self._remember_secrets(dict(zip(getattr(cls, "_fields", ()), value, strict=False)))
        return super()._encode_compound(value, cls)

    def _omit(self, value: object) -> Any:
        """Replace an object with its text if the error's message quotes that text, and otherwise with None."""
        if is_query(type(value)) and type(value).__name__ not in self._message:
            return None  # Its text would start the query.
        with suppress(Exception):
            for text in (repr(value), str(value)):
                if text and text in self._message:
                    return ["omitted", self._mask(text)]
        return None

    # ---- credentials and size --------------------------------------------------------------------------------------

    def _content_of(self, name: str) -> _Content:
        """Return the kind of content of a field with this name, inside the current part."""
        if self._content is _Content.ANSWER:
            return _Content.SECRET if _SECRET_HEADER.fullmatch(name) else _Content.ANSWER
        if self._content is _Content.SECRET or is_credential(name):
            return _Content.SECRET
        return _Content.ANSWER if name in _BODY_NAMES else _Content.OWN

    def _remember_secrets(self, fields: Any) -> None:
        """Remember the credentials among some headers or fields, to mask them wherever they are quoted."""
        for name, value in fields.items():
            if isinstance(value, str) and is_credential(str(name)):
                self._secrets.update(value.split()[-1:])  # without a scheme such as "Bearer"

    def _mask_and_cut(self, value: Any) -> Any:
        """Mask a text or bytes, and cut it to the limit. Return any other value unchanged."""
        if type(value) is bytes:
            return self._mask_and_cut(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
        if type(value) is not str or not value:
            return value
        if self._content is _Content.SECRET:
            self._secrets.add(value)
        # A secret is never cut, because its remainder would no longer be recognized.
        if len(value) <= self._limit or value in self._secrets:
            return self._mask(value)
        self.has_cut = True
        with suppress(ValueError):  # A JSON body must stay readable.
            return self._mask(json.dumps(self._cut_json(json.loads(value))))
        return self._cut_text(value)

    def _cut_json(self, value: object) -> object:
        """Shorten the lists and texts in JSON data, and keep its structure."""
        count = self._limit // ITEM_LENGTH
        if isinstance(value, dict):
            return {name: self._cut_json(each) for name, each in value.items()}
        if isinstance(value, list):
            return [self._cut_json(each) for each in value[:count]]
        return self._cut_text(value) if isinstance(value, str) else value

    def _cut_text(self, text: str) -> str:
        return self._mask(text[: self._limit + CUT_MARGIN])[: self._limit]

    def _mask(self, text: str) -> str:
        # Mask the longest secret first, because it may contain a shorter one.
        for secret in sorted(self._secrets, key=len, reverse=True):
            if len(secret) >= QUOTED_SECRET_MIN or secret == text:
                text = text.replace(secret, MASK)
        self._secrets.update(find_labelled_secrets(mask_text(text)))
        return mask_error(text)


def _is_client(name: str, value: object) -> bool:
    """Return whether a field with a name such as ``client`` or ``session`` holds the client of a service.

    Such a field can also hold data, such as a customer. The object must therefore be a library's or have a credential.
    """
    cls = type(value)
    if value is None or base_of(cls).cls is not object or not _CLIENT.fullmatch(name):
        return False
    return is_library(cls.__module__) or any(map(is_credential, getattr(value, "__dict__", ())))
