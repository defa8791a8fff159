"""Recognizes the database objects that cannot be stored, by their classes, and says what to return instead."""

from __future__ import annotations

from typing import Any

from tenure._inspection.codec import sqlalchemy_rows
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.codec.object_state import Obstacle, has, is_model

RETURN_KEYS = "Return primary keys, and load the objects where you use them"
RETURN_ROWS = "Return primary keys or plain rows, in a list"
_QUERIES = (
    ("django.db.models.query", "QuerySet"),
    ("django.db.models.query", "RawQuerySet"),
    ("django.db.models.manager", "BaseManager"),
    ("sqlalchemy.orm.query", "Query"),
    ("sqlalchemy.engine.result", "ResultInternal"),
)


def is_query(cls: type) -> bool:
    return any(derives(cls, *each) for each in _QUERIES)


def is_promise(cls: type) -> bool:
    """Recognize the values of Django's ``lazy``. Their function is hidden in a class whose name they all share."""
    return derives(cls, "django.utils.functional", "Promise") and cls.__name__ == "__proxy__"


def find_orm_obstacle(value: Any, cls: type) -> Obstacle | None:
    """Return why a query, a lazy text or a SQLAlchemy object cannot be stored, or None for any other value."""
    if is_promise(cls):
        return Obstacle("is lazy, so its value depends on when it is read", "Convert it first, for example with str()")
    if is_query(cls):
        return Obstacle("is a query or a cursor", RETURN_ROWS)
    if sqlalchemy_rows.is_outdated(cls):
        return Obstacle("needs SQLAlchemy 2.0.11 or later to be stored", "Upgrade it, or return dicts or tuples")
    is_mapped = has(cls, "_sa_class_manager")
    if is_mapped and is_model(cls):
        # SQLModel's objects are stored like other pydantic models, where defaults would replace unloaded columns.
        is_mapped = not vars(value).keys() >= getattr(cls, "model_fields", {}).keys()
    if is_mapped or derives(cls, "sqlalchemy.orm.state", "InstanceState"):
        return Obstacle("belongs to a database session", RETURN_KEYS)
    return None
