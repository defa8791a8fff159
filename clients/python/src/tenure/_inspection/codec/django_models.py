"""Splits Django's model instances into data, and fills them again. Neither starts a query or sends a signal.

A model is stored as ``["model", class, number, attributes, state, files, prefetched]``. Related models refer to each
other, so each further mention in the same result is ``["same-model", number]``.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from tenure._inspection.codec.loaded_classes import derives, find_loaded

_BASE = "django.db.models.base"
_FETCH_MODES = "django.db.models.fetch_modes"
_PREFETCHED = "_prefetched_objects_cache"
# These attributes of a prefetched relation's query are data, and are stored.
_QUERY_OPTIONS = ("order_by", "default_ordering", "standard_ordering", "select_related", "deferred_loading")
# These are not stored. Without them, ``author.books.all().delete()`` would reach other rows in a replay.
_QUERY_CONDITIONS = (
    "model", "where", "annotations", "extra", "extra_order_by", "distinct", "distinct_fields", "select_for_update",
)  # fmt: skip


class CustomPrefetch(Exception):
    """A prefetched relation has a query that cannot be built again. The argument is the relation's name."""


class Parts(NamedTuple):
    attributes: dict[str, Any]
    state: dict[str, Any]  # the attributes of ``_state``, with the related models
    files: list[str]  # the attributes in which a file's name stands for the file
    prefetched: dict[str, list[Any]]  # each relation's models and query options


def is_django_model(cls: type) -> bool:
    return type(cls) is not type and derives(cls, _BASE, "Model")


def is_model_state(cls: type) -> bool:
    return cls is find_loaded(_BASE, "ModelState")


def split_model(model: Any) -> Parts:
    attributes = vars(model) | {"_state": None}
    files = [name for name, each in attributes.items() if _is_saved_file(name, each)]
    attributes |= {name: attributes[name].name for name in files}

    state = dict(vars(model._state))
    state.pop("peers", None)  # weak references to the query's other models
    if type(state.get("fetch_mode")).__module__ == _FETCH_MODES:
        state["fetch_mode"] = state["fetch_mode"].__reduce__()  # the name of its constant

    prefetched = {name: _split_prefetched(model, name, each) for name, each in attributes.get(_PREFETCHED, {}).items()}
    if prefetched:
        attributes[_PREFETCHED] = {}
    return Parts(attributes, state, files, prefetched)


def fill_model(model: Any, state: dict[str, Any], files: list[str], prefetched: dict[str, list[Any]]) -> None:
    """Complete a model that has its attributes."""
    if isinstance(state.get("fetch_mode"), str):
        state["fetch_mode"] = find_loaded(_FETCH_MODES, state["fetch_mode"])
    vars(model)["_state"] = find_loaded(_BASE, "ModelState")()
    vars(model._state).update(state)
    for field in model._meta.concrete_fields:
        if field.attname in files:
            getattr(model, field.attname)  # The field wraps the name, and opens nothing.
    for name, (related, options) in prefetched.items():
        queryset = _make_queryset(model, name)
        for option in options.keys() & _QUERY_OPTIONS:
            setattr(queryset.query, option, options[option])
        queryset._result_cache = related
        queryset._prefetch_done = True
        vars(model)[_PREFETCHED][name] = queryset


def _is_saved_file(name: str, value: Any) -> bool:
    if not derives(type(value), "django.db.models.fields.files", "FieldFile"):
        return False
    return bool(value.field.attname == name and (value._committed or not value.name))


def _split_prefetched(model: Any, name: str, queryset: Any) -> list[Any]:
    uncached = object.__new__(type(model))
    vars(uncached).update(vars(model) | {_PREFETCHED: {}})
    default = _make_queryset(uncached, name)
    if type(queryset) is not type(default) or queryset._db not in (default._db, model._state.db):
        raise CustomPrefetch(name)

    def differs(attribute: str) -> bool:
        return bool(getattr(queryset.query, attribute) != getattr(default.query, attribute))

    if any(map(differs, _QUERY_CONDITIONS)):
        raise CustomPrefetch(name)
    return [queryset._result_cache, {each: getattr(queryset.query, each) for each in filter(differs, _QUERY_OPTIONS)}]


def _make_queryset(model: Any, name: str) -> Any:
    """Return the unevaluated queryset of the relation that has this name in the cache of prefetched models."""
    for field in model._meta.many_to_many:
        # Other kinds of relation, such as generic ones, query their content type.
        if field.name == name and derives(type(field), "django.db.models.fields.related", "ManyToManyField"):
            return getattr(model, name).get_queryset()
    for relation in model._meta.related_objects:
        accessor = relation.get_accessor_name()
        if relation.multiple and name == (relation.name if relation.many_to_many else accessor):
            return getattr(model, accessor).get_queryset()
    raise CustomPrefetch(name)
