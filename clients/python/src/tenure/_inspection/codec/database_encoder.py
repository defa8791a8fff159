"""Adds database rows and Django's models to the values that the encoder accepts."""

from __future__ import annotations

from typing import Any

from tenure._base.job_values.parts import PRIVATE_CREDENTIAL
from tenure._inspection.codec import object_state
from tenure._inspection.codec.django_models import CustomPrefetch, is_django_model, split_model
from tenure._inspection.codec.encoder import Encoder, Unsupported, name_object
from tenure._inspection.codec.loaded_classes import reference_to
from tenure._inspection.codec.orm_objects import RETURN_KEYS, RETURN_ROWS, find_orm_obstacle
from tenure._inspection.codec.rows import RowSplitter


class DatabaseEncoder(Encoder):
    def __init__(self) -> None:
        super().__init__()
        self._rows = RowSplitter()
        self._ordinary: set[type] = set()  # the classes that have nothing to do with a database
        self._models: dict[int, tuple[int, object]] = {}  # each model and its number, by its id
        self._unfinished: set[int] = set()  # the ids of the models that contain the current part
        self._needs_own_tags = False

    def has_only_simple_models(self) -> bool:
        """Return whether the value has models, and the base class can store them too, as ordinary instances."""
        return bool(self._models) and not self._needs_own_tags

    def _encode_instance(self, value: Any, cls: type) -> list[Any]:
        known = len(self._models)
        try:
            node = None if cls in self._ordinary else self._encode_database_object(value, cls)
            return node or super()._encode_instance(value, cls)
        except Exception:
            self._forget_models(known)
            raise

    def _encode_optional(self, name: str, value: object) -> Any:
        known = len(self._models)
        try:
            return super()._encode_optional(name, value)
        except Exception:
            self._forget_models(known)
            raise

    def _forget_models(self, keep: int) -> None:
        """Forget the models in a part that is left out, so that no later part refers to them."""
        while len(self._models) > keep:
            self._models.popitem()

    def _encode_database_object(self, value: Any, cls: type) -> list[Any] | None:
        if row := self._rows.split(value, cls):
            self._needs_own_tags = True
            reference, values = row
            parts = [self._encode(each, "[{}]", at) for at, each in enumerate(values)]
            return ["row", self._register_class(reference), *parts]
        if is_django_model(cls):
            return self._encode_model_once(value, cls)
        if reason := find_orm_obstacle(value, cls):
            raise Unsupported(f"{name_object(cls)} {reason.cause}", reason.advice)
        if not object_state.has(cls, "_sa_class_manager"):
            self._ordinary.add(cls)
        return None

    def _encode_model_once(self, model: Any, cls: type) -> list[Any]:
        if id(model) in self._models:
            self._needs_own_tags |= id(model) in self._unfinished
            return ["same-model", self._models[id(model)][0]]
        number = len(self._models)
        self._models[id(model)] = (number, model)
        self._unfinished.add(id(model))
        # A cycle through a model ends at its second mention, so the objects around the model may occur inside it too.
        outer = self._open
        self._open = set()
        try:
            return ["model", self._register_class(reference_to(cls)), number, *self._encode_model(model, cls)]
        except CustomPrefetch as relation:
            raise Unsupported(f"its prefetch of {relation} has a custom query and no to_attr", RETURN_KEYS) from None
        except Unsupported as error:
            advice = "Or return primary keys instead of models"
            if error.args[-1] in (advice, RETURN_KEYS, RETURN_ROWS):
                raise
            raise Unsupported(*error.args, advice) from None
        finally:
            self._open = outer
            self._unfinished.remove(id(model))

    def _encode_model(self, model: Any, cls: type) -> list[Any]:
        if cls not in self._layouts:
            reason = object_state.obstacle(cls)
            if reason and (object_state.has(cls, "__del__") or object_state.has(cls, "get_secret_value")):
                raise Unsupported(f"{name_object(cls)} {reason.cause}", reason.advice)
            self._layouts[cls] = object_state.Layout(cls)
            self._layouts[cls].cached |= _list_cached_properties(cls)
            self._needs_own_tags |= bool(reason or object_state.obstacle(type(model._state)))
        attributes, state, files, prefetched = split_model(model)
        # A column such as ``_password`` becomes deferred. If it were stored as None, ``save`` would erase it.
        columns = (field.attname for field in model._meta.concrete_fields)
        deferred = [name for name in columns if PRIVATE_CREDENTIAL.fullmatch(name) and attributes.get(name) is not None]
        kept = {name: each for name, each in attributes.items() if name not in deferred}
        encoded = self._encode_attributes(kept, self._layouts[cls])
        if files or prefetched or len(encoded) < len(attributes) or object_state.may_hold_credentials(cls, attributes):
            self._needs_own_tags = True
        return [encoded, self._encode(state, "._state", None), ["list", *files], self._encode(prefetched, "", None)]


def _list_cached_properties(cls: type) -> set[str]:
    """Return the names of a class's cached properties. Django has its own decorator for them."""
    members = (member for base in cls.__mro__ for member in vars(base).items())
    return {name for name, member in members if type(member).__name__ == "cached_property"}
