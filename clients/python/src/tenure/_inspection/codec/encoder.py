"""Converts a value into a JSON tree. codec.py describes the format."""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from enum import Enum
from typing import Any

from tenure._base.credentials import is_credential
from tenure._base.job_values.parts import PRIVATE_CREDENTIAL
from tenure._inspection.codec import object_state
from tenure._inspection.codec.error_state import read_parts
from tenure._inspection.codec.library_objects import find_result_form
from tenure._inspection.codec.loaded_classes import ClassReference, derives, find_loaded, reference_to
from tenure._inspection.codec.stand_in import StandIn, Stored, stored_form_of
from tenure._inspection.codec.standard_types import BY_CLASS, base_of

log = logging.getLogger("tenure")

# The step in a path that leads from an instance to the items of its base type.
_STEP_TO_ITEMS = ("", None)
DEPTH_MAX = 150
# The maximum number of values in one encoded tree, which is far more than fits into a step result. An object is encoded
# again for each reference to it, so without a limit the tree could grow exponentially.
VALUES_MAX = 1_000_000
# Larger integers are not stored as decimal numbers, because Python may reject such long numbers when it parses them
# (see its int_max_str_digits setting).
_INT_BITS_MAX = 2000


class Unstorable(Exception):
    """The context of each error from `encode_root`. Its arguments are sentences: the cause, and then any advice."""

    index: object = None  # of the item that failed, if the whole value is a list

    def __str__(self) -> str:
        return ". ".join(self.args)


class Unsupported(Unstorable, TypeError):
    """A part of the value has no stored form."""


class Unbounded(Unstorable, ValueError):
    """The value is circular, too deep or too large."""


class _Omitted(Exception):
    """Raised to leave out one attribute while the rest of its object is stored."""


class _Private(dict[str, Any]):
    """The private attributes of a pydantic model."""


class Encoder:
    """Encodes one value. Afterwards, ``plain`` is true if JSON alone would return the value unchanged."""

    def __init__(self) -> None:
        self.plain = True
        self.classes: dict[ClassReference, int] = {}
        self._layouts: dict[type, object_state.Layout] = {}
        self.reported: set[str] = set()  # the classes and attributes that a warning has named
        self._open: set[int] = set()  # the ids of the objects that contain the current part, to detect a cycle
        # The forms and keys that lead to the current part. A failure leaves them in place for its message.
        self._path: list[tuple[str, object]] = []
        self._count = 0  # of the values so far

    def encode_root(self, value: object) -> Any:
        try:
            return self._encode_whole(value)
        except Unstorable as error:
            if type(value) is list and len(self._path) > 1:
                _, error.index = self._path[1]
            kind = TypeError if isinstance(error, Unsupported) else ValueError
            raise kind(f"{self._location()} cannot be stored: {error}.") from error.__cause__

    def _encode_whole(self, value: object) -> Any:
        try:
            return self._encode(value, "result", None)
        except Unstorable:
            raise
        except RecursionError:
            raise Unbounded("it is nested too deeply") from None
        except Exception as error:  # the value's own code failed, or another thread changed the value
            raise Unsupported(f"reading it raised {error!r}") from error

    def _location(self) -> str:
        """Return the path to the current part, such as ``result['a'][0]``, without the middle of a long one."""
        steps = [form.format(key) for form, key in self._path]
        return "".join(steps if len(steps) <= 12 else [*steps[:8], "...", *steps[-3:]])

    def _encode(self, value: Any, form: str, key: object) -> Any:
        """Encode one part of the value. ``form.format(key)`` names the part in error messages."""
        self._count += 1
        if self._count > VALUES_MAX:
            # No single part is at fault, so the message names the whole value.
            del self._path[1:]
            raise Unbounded(f"it contains more than {VALUES_MAX:,} values")
        cls = type(value)
        if value is None or cls is str or cls is bool:
            return value
        if cls is int and value.bit_length() <= _INT_BITS_MAX:
            return value
        if cls is float and math.isfinite(value):
            return value

        # The path is shortened again only after a success, so that an error can name the part that has failed.
        self._path.append((form, key))
        if id(value) in self._open:
            raise Unbounded("it refers back to an object that contains it", "Remove the cycle")
        if len(self._path) > DEPTH_MAX:
            raise Unbounded(f"it is nested more than {DEPTH_MAX} levels deep")
        self._open.add(id(value))
        try:
            node = self._encode_compound(value, cls)
        finally:
            self._open.remove(id(value))
        self._path.pop()
        return node

    def _encode_compound(self, value: Any, cls: type) -> Any:
        """Encode any value that is no JSON scalar. Only lists, and dicts with text keys, keep the result ``plain``."""
        if cls is dict and all(type(key) is str for key in value):
            return {key: self._encode(each, "[{!r}]", key) for key, each in value.items()}
        if cls is not list:
            self.plain = False
        if cls is dict:
            node = ["dict"]
            for key, each in value.items():
                node.append(self._encode(key, "[{!r}]", key))
                node.append(self._encode(each, "[{!r}]", key))
            return node
        if cls in BY_CLASS:
            standard = BY_CLASS[cls]
            form = "[{}]" if cls in (list, tuple) else ""
            parts = [self._encode(each, form, index) for index, each in enumerate(standard.split(value))]
            return [standard.tag, *parts]
        if cls is _Private:
            return {name: self._encode_private(name, each, optional=True) for name, each in value.items()}
        if issubclass(cls, Enum):
            content = None
            # Omit an enum member's value if it cannot be stored. The decoder can find the member by its name.
            with suppress(_Omitted):
                content = self._encode_optional("value", value._value_)
            return ["enum", self._register_class(reference_to(cls)), value._name_, content]
        # A stand-in is stored as it was read, so that a process that has its class gets the real object.
        stored = stored_form_of(value) if cls is StandIn else _split_special(value, cls)
        if stored is None:
            return self._encode_instance_or_plain_value(value, cls)
        class_index = self._register_class(stored.reference)
        return [stored.tag, class_index, *[self._encode(each, form="", key=None) for each in stored.parts]]

    def _register_class(self, reference: ClassReference) -> int:
        """Return a class's position in the class table, and add it if it is new."""
        return self.classes.setdefault(reference, len(self.classes))

    def _encode_instance_or_plain_value(self, value: Any, cls: type) -> Any:
        """Encode an instance. If that fails for a subclass of a plain value, such as a text, encode only that value."""
        depth = len(self._path)
        try:
            return self._encode_instance(value, cls)
        except (Unsupported, Unbounded):
            base = base_of(cls)
            is_plain = base.cls in object_state.PLAIN_BASES and not object_state.declares_fields(cls)
            # A container's failure may lie in its items. Trying them again at each level would take exponential time.
            is_in_items = self._path[depth : depth + 1] == [_STEP_TO_ITEMS]
            if not is_plain or is_in_items:
                raise
            if object_state.holds_access(value) or self._count > VALUES_MAX:
                raise

        # Forget where the first try has failed, and encode a copy that has only the base type.
        del self._path[depth:]
        node = self._encode(base.build(base.cls, *base.split(value)), form="", key=None)
        if name_object(cls) not in self.reported:
            self.reported.add(name_object(cls))
            log.warning(
                "Later attempts get %s as a plain %s, because the rest cannot be stored.", name_object(cls), base.tag
            )
        return node

    def _encode_instance(self, value: Any, cls: type) -> list[Any]:
        """Encode an object as its class, the parts of its standard base type, and its attributes."""
        if cls not in self._layouts:
            if reason := object_state.obstacle(cls):
                raise Unsupported(f"{name_object(cls)} {reason.cause}", reason.advice)
            self._layouts[cls] = object_state.Layout(cls)
        layout = self._layouts[cls]
        state = layout.read(value)
        if object_state.may_hold_credentials(cls, state):
            raise Unsupported(
                f"{name_object(cls)} is a client or a request, which can hold credentials", "Leave it out"
            )
        if private := state.get("__pydantic_private__"):
            state["__pydantic_private__"] = _select_private(cls, private)

        attributes = self._encode_attributes(state, layout)
        base = layout.base
        parts = self._encode(list(base.split(value)), form="", key=None)
        # A named tuple's field names let the decoder cope with fields that were reordered since.
        names = getattr(cls, "_fields", ()) if base.cls is tuple else ()
        return ["instance", self._register_class(reference_to(cls)), base.tag, parts, attributes, *map(str, names)]

    def _encode_attributes(self, state: dict[str, Any], layout: object_state.Layout) -> dict[str, Any]:
        attributes = {}
        for name, each in state.items():
            # A cached property can be computed again, so it may be left out.
            if name in layout.cached:
                with suppress(_Omitted):
                    attributes[name] = self._encode_optional(name, each)
            elif name.startswith("_") and not name.startswith("__"):
                attributes[name] = self._encode_private(name, each, optional=layout.is_model)
            else:
                attributes[name] = self._encode(each, ".{}", name)
        return attributes

    def _encode_private(self, name: str, value: object, *, optional: bool) -> Any:
        """Encode a private attribute, or return None to omit its value.

        The value is omitted if the name suggests a credential. With ``optional``, a value that cannot be encoded is
        omitted too.
        """
        try:
            if value is not None and PRIVATE_CREDENTIAL.fullmatch(name):
                raise _Omitted("its name suggests a client or a credential")
            return self._encode_optional(name, value) if optional else self._encode(value, ".{}", name)
        except _Omitted as error:
            if name not in self.reported:
                self.reported.add(name)
                log.warning("The private attribute %s of a result is stored as None: %s.", name, error)
            return None

    def _encode_optional(self, name: str, value: object) -> Any:
        """Encode an attribute, or raise _Omitted if it cannot be stored.

        The limit for the whole value still applies.
        """
        depth = len(self._path)
        try:
            return self._encode(value, ".{}", name)
        except (Unsupported, Unbounded) as error:
            if self._count > VALUES_MAX:
                raise
            del self._path[depth:]
            raise _Omitted(error) from None


def _select_private(model: Any, private: dict[str, Any]) -> dict[str, Any]:
    """Return the private attributes of a pydantic model as they are to be stored."""
    # A paginated result from a provider's SDK holds the SDK's client and the request's options and headers.
    # These can contain credentials, so they are stored as None.
    if "_client" in private and "_options" in private:
        return dict.fromkeys(private)
    return _Private(_without_default_code(model, private))


def _without_default_code(model: Any, private: dict[str, Any]) -> dict[str, Any]:
    """Omit each private attribute whose value is still its default class or function.

    Code cannot be stored, and the decoder restores defaults anyway.
    """
    defaults = {name: each.default for name, each in model.__private_attributes__.items()}
    return {name: each for name, each in private.items() if not (callable(each) and each is defaults.get(name))}


def _split_special(value: Any, cls: type) -> Stored | None:
    """Return the stored form of a library's object that needs its own, or None for any other value."""
    if derives(cls, "stripe._stripe_object", "StripeObject"):
        return _split_stripe(value, cls)
    if derives(cls, "google.protobuf.message", "Message"):
        return Stored("protobuf", reference_to(cls), [value.SerializePartialToString()])
    is_numpy = cls is find_loaded("numpy", "ndarray") or derives(cls, "numpy", "generic")
    if is_numpy and value.dtype.kind in "biufcmMSU":  # booleans, numbers, times and fixed-width texts
        return _split_numpy(value, cls)
    if cls is find_loaded("pydantic_core", "Url") or cls is find_loaded("pydantic_core", "MultiHostUrl"):
        return Stored("url", ("pydantic_core", cls.__name__), [str(value)])
    if cls is find_loaded("pydantic_core", "ValidationError"):  # LangChain returns one beside the raw answer.
        return Stored("instance", reference_to(cls), ["BaseException", read_parts(value), {}])
    # A Slack response holds its client, so only a few of its fields are stored.
    if form := find_result_form(cls):
        (fields,) = form.split(value)
        headers = fields["headers"] or {}
        fields["headers"] = {name: each for name, each in headers.items() if not is_credential(name)}
        return Stored("instance", reference_to(cls), ["object", [], fields])
    return None


def _split_stripe(value: Any, cls: type) -> Stored:
    data = dict(dict.items(value)) if isinstance(value, dict) else vars(value)["_data"]
    # A Stripe list object needs its request filters to fetch the next page.
    filters = {key: each for key, each in value._retrieve_params.items() if key not in ("api_key", "headers")}
    return Stored("stripe", reference_to(cls), [data, value.stripe_account, value.stripe_version, filters])


def _split_numpy(value: Any, cls: type) -> Stored:
    is_scalar = cls.__name__ != "ndarray"
    shape = None if is_scalar else list(value.shape)
    array = value.__array__()
    return Stored("numpy", ("numpy", "ndarray"), [array.dtype.str, shape, array.tobytes()])


def name_object(cls: type) -> str:
    return f"the {cls.__module__}.{cls.__qualname__} object".replace(" builtins.", " ")
