"""Converts a pydantic model to plain data.

Pydantic decides the form, so aliases, serializers and settings apply. But it writes a secret as stars, and a set in an
order that differs between processes. Its output is therefore compared with the model, part by part.
"""

from __future__ import annotations

import json
from collections.abc import Container
from contextlib import suppress
from decimal import Decimal
from typing import Any

from tenure._base.job_values import parts
from tenure._base.job_values.parts import Part, Path, Unencodable

_STARS = "*" * 10
# The output of a part that a custom serializer may have put anywhere.
_UNKNOWN = object()


def dump_model(model: object, path: Path) -> object:
    try:
        output = _serialize(model)
    except Exception as error:  # noqa: BLE001  serializers are the user's code
        _compare(model, _UNKNOWN, path, {})
        # The error's own message may quote an excluded secret.
        problem = f"cannot be written as JSON by pydantic ({type(error).__name__}). Exclude it, or give it a serializer"
        raise Unencodable(_find_failing_field(model, path), problem) from None
    _compare(model, output, path, {})
    return output


def set_order(item: object) -> tuple[int, Any]:
    """Return the sort key for a converted item of a set."""
    if isinstance(item, int | float):
        return 0, item
    return (1, item) if isinstance(item, str) else (2, json.dumps(item))


def _serialize(model: Any, include: set[object] | None = None) -> object:
    if not parts.is_v1_model(type(model)):
        # A warning would print the value of a field.
        serializer = model.__pydantic_serializer__
        return serializer.to_python(model, mode="json", by_alias=True, include=include, warnings=False)

    def encode(value: object) -> object:  # Version 1 would round a decimal to a float.
        return str(value) if isinstance(value, Decimal) else model.__json_encoder__(value)

    return json.loads(model.json(by_alias=True, include=include, encoder=encode))


def _find_failing_field(model: object, path: Path) -> Path:
    """Return the path of the first field that fails alone, or that of the model if no field is to blame."""

    def fails(*names: object) -> bool:
        try:
            _serialize(model, set(names))
        except Exception:  # noqa: BLE001  serializers are the user's code
            return True
        return False

    names = [*(each.name for each in parts.stored_parts(model)), *parts.computed_names(type(model)).values()]
    return path if fails() else next(((*path, name) for name in names if fails(name)), path)


def _compare(value: object, output: Any, path: Path, searched: dict[int, object]) -> None:
    """Reject the secrets of ``value`` that may have reached ``output``, and sort its sets there."""
    cls = type(value)
    if cls in parts.SCALARS:
        return
    if parts.is_secret_class(cls):
        raise parts.secret_error(path)
    if output is _UNKNOWN:
        if id(value) in searched:  # A serializer may have cut a cycle.
            return
        searched[id(value)] = value

    pairs = _pair_parts(value, output)
    for part, written in pairs:
        place = (*path, part.name)
        _compare(part.name, _UNKNOWN, place, searched)
        parts.check_field(part, place)
        _compare(part.value, written, place, searched)
    if _has_model_serializer(cls) and output is not _UNKNOWN:
        _compare(_rearrange(value), output, path, searched)
        _check_stars(output, path, {part.key for part, _ in pairs})
    if isinstance(value, parts.SETS) and isinstance(output, list) and len(output) == len(value):
        output.sort(key=set_order)


def _pair_parts(value: object, output: Any) -> list[tuple[Part, object]]:
    """Return each part of a value with its output. Leave out the fields that pydantic has left out."""
    cls = type(value)
    found = list(parts.stored_parts(value))
    if parts.is_wrapper(cls):
        return [(part, output) for part in found]
    if isinstance(value, parts.COLLECTIONS) and isinstance(output, list) and len(output) == len(found):
        return list(zip(found, output, strict=True))
    if not isinstance(output, dict):
        return [(part, _UNKNOWN) for part in found]

    found += [Part(name, key, getattr(value, name)) for key, name in parts.computed_names(cls).items() if key in output]
    if not _has_model_serializer(cls):
        has_known_keys = output.keys() <= {part.key for part in found}
        if has_known_keys and parts.has_fields(cls):
            # An instance of a subclass is written with only the fields of the declared class.
            return [(part, output[part.key]) for part in found if part.key in output]
        if not has_known_keys and len(output) == len(found):  # The keys were converted to text, or renamed.
            return list(zip(found, output.values(), strict=True))
    return [(part, output.get(part.key, _UNKNOWN)) for part in found]


def _has_model_serializer(cls: type) -> bool:
    return bool(getattr(getattr(cls, "__pydantic_decorators__", None), "model_serializers", None))


def _rearrange(model: Any) -> object:
    """Return a model's parts in the shape that its serializer gives them, with sets intact, or None if that fails."""
    with suppress(Exception):  # For example, a set of models cannot become a set of dicts.
        return model.__pydantic_serializer__.to_python(model, by_alias=True, warnings=False)
    return None


def _check_stars(output: object, path: Path, compared: Container[object] = ()) -> None:
    """Reject a secret that a serializer has taken from elsewhere, such as an excluded field."""
    if output == _STARS:
        raise parts.secret_error(path)
    if isinstance(output, dict | list):
        for part in parts.stored_parts(output):
            if part.key not in compared:
                _check_stars(part.value, (*path, part.name))
