"""Builds a value from the JSON tree that the encoder produced. codec.py describes the format.

A *stand-in* (stand_in.py) offers the stored data of an object whose class is missing or has changed too much.
"""

from __future__ import annotations

import logging
from enum import Enum, Flag
from typing import Any

from tenure._inspection.codec import object_state
from tenure._inspection.codec.django_models import fill_model, is_django_model, is_model_state
from tenure._inspection.codec.error_state import create_error
from tenure._inspection.codec.library_objects import find_result_form
from tenure._inspection.codec.loaded_classes import ClassFinder, ClassReference, as_reference, find_loaded
from tenure._inspection.codec.rows import find_named_tuple, row_builder
from tenure._inspection.codec.stand_in import StandIn, Stored
from tenure._inspection.codec.standard_types import BY_TAG

log = logging.getLogger("tenure")

_MODEL_INTERNALS = ("__pydantic_extra__", "__pydantic_private__")


class Decoder:
    """Decodes one value. The stored data can name classes and attribute values, but never a function to call."""

    def __init__(self, classes: list[Any], hint: Any) -> None:
        self._references = [as_reference(each) for each in classes]
        self._finder = ClassFinder(hint)
        self._layouts: dict[type, object_state.Layout | None] = {}
        self._reported: set[ClassReference] = set()
        self._models: dict[int, Any] = {}
        self._builders = {
            "instance": self._build_instance,
            "enum": self._build_enum,
            "stripe": self._build_stripe,
            "protobuf": self._build_protobuf,
            "numpy": self._build_numpy,
            "url": self._build_url,
            "row": self._build_row,
        }

    def decode(self, node: Any) -> Any:
        """Build the value of a node. A list is a standard type's tag and parts, or a tag, a class index and parts."""
        if type(node) is dict:
            return {key: self.decode(each) for key, each in node.items()}
        if type(node) is not list:
            return node
        if node[0] == "model":
            return self._build_model(*node[1:])
        if node[0] == "same-model":
            return self._models[node[1]]
        tag, *parts = [self.decode(each) for each in node]
        if tag in BY_TAG:
            return BY_TAG[tag].build(BY_TAG[tag].cls, *parts)
        class_index = parts[0]
        return self._builders[tag](Stored(tag, self._references[class_index], parts[1:]))

    def _build_model(self, class_index: int, number: int, attributes: dict[str, Any], *rest: Any) -> Any:
        """Create a Django model before its parts are decoded, because they may refer back to it."""
        reference = self._references[class_index]
        cls = self._finder.find(reference)
        if cls is None or not is_django_model(cls) or object_state.has(cls, "__del__"):
            raise LookupError(f"the Django model {reference[0]}.{reference[1]} is not loaded or has changed")
        model = self._models[number] = object.__new__(cls)
        for name, each in attributes.items():  # The primary key comes early, and a set in a later part hashes it.
            vars(model)[name] = self.decode(each)
        fill_model(model, *map(self.decode, rest))
        return model

    def _build_row(self, stored: Stored) -> Any:
        return row_builder(*stored.reference)(tuple(stored.parts))

    def _build_instance(self, stored: Stored) -> Any:
        """Rebuild an object from its base type's parts and its attributes. ``names`` are a named tuple's fields."""
        tag, parts, state, *names = stored.parts
        base = BY_TAG[tag]
        cls = find_named_tuple(self._finder, stored.reference, names) if names else self._finder.find(stored.reference)
        if cls is None:
            return self._substitute_instance(stored)

        # These library objects were not stored by their attributes (`_split_special` in encoder.py).
        if cls is find_loaded("pydantic_core", "ValidationError"):
            return create_error(cls, parts)
        if form := find_result_form(cls):
            return form.build(cls, state)

        # The class may have changed since the value was stored, so check that the data still fits it.
        layout = self._find_layout(cls)
        if layout is None or layout.base is not base or not _is_same_kind(cls, state):
            return self._substitute_instance(stored)
        items = _in_field_order(cls, names, parts) if names else parts
        if items is None:
            return self._substitute_instance(stored)

        value = base.build(cls, *items)
        object_state.add_defaults(cls, state)
        layout.write(value, state)
        return value

    def _find_layout(self, cls: type) -> object_state.Layout | None:
        """Return the layout of a class, or None if its instances cannot be stored."""
        if cls not in self._layouts:
            # ModelState may have been stored before Django gave it a finalizer, which only clears a cache.
            can_build = is_model_state(cls) or not object_state.obstacle(cls)
            self._layouts[cls] = object_state.Layout(cls) if can_build else None
        return self._layouts[cls]

    def _substitute_instance(self, stored: Stored) -> Any:
        """Return a replacement for an instance whose class is not loaded, or no longer fits the stored data."""
        tag, parts, state, *names = stored.parts
        base = BY_TAG[tag]
        fields = {**dict(zip(names, parts, strict=False)), **state}
        # pydantic keeps extra and private fields in dicts of their own. A stand-in offers them like any other field.
        for name in _MODEL_INTERNALS:
            fields.update(fields.pop(name, None) or {})

        # The content is the value that the object wraps or derives from, such as the items of a list subclass.
        is_root_model = set(state) == {"root", "__pydantic_fields_set__"}
        if base.cls is not object:
            content = base.build(base.cls, *parts)
        elif is_root_model:
            content = fields.get("root")
        else:
            content = None
        if isinstance(content, list | tuple | dict | set):
            return self._stand_in(stored, fields, content)
        stand_in = self._stand_in(stored, fields)  # This also reports the missing class.
        has_scalar_base = base.cls is not object  # such as a string, a number, a date or an exception
        return content if has_scalar_base else stand_in

    def _build_enum(self, stored: Stored) -> Any:
        """Return the member with the stored name, or else with the stored value, or else a stand-in."""
        name, value = stored.parts
        cls = self._finder.find(stored.reference)
        if cls is not None and issubclass(cls, Enum):
            if name in cls.__members__:
                return cls.__members__[name]
            # A combination of flags is not among the members.
            if issubclass(cls, Flag):
                return cls(value)
            for member in cls.__members__.values():
                # None may stand for a value that could not be stored, so it matches no member.
                if value is not None and member.value == value:
                    return member
        return self._stand_in(stored, {"name": name, "value": value}, value)

    def _build_stripe(self, stored: Stored) -> Any:
        data, account, version, filters = stored.parts
        base = find_loaded("stripe._stripe_object", "StripeObject")
        cls = self._finder.find(stored.reference)
        if base is None or cls is None or not issubclass(cls, base):
            return self._stand_in(stored, {}, data)
        value = base.__new__(cls)
        base.__init__(value, stripe_account=account, stripe_version=version)
        vars(value)["_retrieve_params"] = filters
        # Depending on the SDK's version, a Stripe object is a dict or keeps one in ``_data``.
        dict.update(value if isinstance(value, dict) else vars(value)["_data"], data)
        return value

    def _build_protobuf(self, stored: Stored) -> Any:
        (data,) = stored.parts
        base = find_loaded("google.protobuf.message", "Message")
        cls = self._finder.find(stored.reference)
        if base is None or cls is None or not issubclass(cls, base):
            return self._stand_in(stored, {"serialized": data})
        return cls.FromString(data)

    def _build_numpy(self, stored: Stored) -> Any:
        dtype, shape, data = stored.parts
        from_buffer = find_loaded("numpy", "frombuffer")
        if from_buffer is None:
            return self._stand_in(stored, {"dtype": dtype, "shape": shape, "data": data})
        array = from_buffer(data, dtype)
        is_scalar = shape is None
        return array[0] if is_scalar else array.reshape(shape).copy()

    def _build_url(self, stored: Stored) -> Any:
        (text,) = stored.parts
        class_name = stored.reference[1]
        cls = find_loaded("pydantic_core", "Url" if class_name == "Url" else "MultiHostUrl")
        return text if cls is None else cls(text)

    def _stand_in(self, stored: Stored, fields: dict[str, Any], content: Any = None) -> StandIn:
        if stored.reference not in self._reported:
            self._reported.add(stored.reference)
            log.warning(
                "The class %s.%s of a stored result is not loaded or has changed. The result has a stand-in with the "
                "same data. Import or define the class before the step to get the original type.",
                *stored.reference[:2],
            )
        return StandIn(stored, fields, content)


def _is_same_kind(cls: type, state: dict[str, Any]) -> bool:
    """Return whether the stored state still fits the class.

    It does not fit if the class has become a pydantic model since the state was stored, or is no longer one.
    """
    if issubclass(cls, Enum):
        return False
    # pydantic 2 keeps ``__pydantic_fields_set__`` in each instance, and pydantic 1 keeps ``__fields_set__``.
    was_pydantic_2 = "__pydantic_fields_set__" in state
    was_pydantic_1 = "__fields_set__" in state
    if object_state.has(cls, "__pydantic_fields_set__"):
        return was_pydantic_2
    if was_pydantic_2:
        return False
    is_pydantic_1 = object_state.is_model(cls)
    return is_pydantic_1 == was_pydantic_1


def _in_field_order(cls: Any, names: list[str], items: list[Any]) -> list[Any] | None:
    """Return a named tuple's items in the order of its current fields, or None if a field has no value."""
    known = {**getattr(cls, "_field_defaults", {}), **dict(zip(names, items, strict=False))}
    fields = getattr(cls, "_fields", names)
    return [known[name] for name in fields] if known.keys() >= set(fields) else None
