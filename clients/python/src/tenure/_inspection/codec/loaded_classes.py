"""Names classes in stored results, and finds them again among the classes that this process has loaded.

A `ClassReference` is the tuple of a class's module, its name, and the references to its type arguments. The *hint* is
the type that the caller expects, such as a step's return annotation.
"""

from __future__ import annotations

import operator
import sys
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, reduce
from types import FunctionType, GenericAlias, ModuleType, NoneType, UnionType
from typing import Any, TypeAlias, TypeGuard, TypeVar, Union, get_args, get_origin

from tenure._base.notices import warn_once
from tenure._base.stored_modules import current_module, stored_module

# Identifies a class by its module, its qualified name, and one ClassReference for each of its type arguments.
ClassReference: TypeAlias = tuple[Any, ...]

_UNION = ("typing", "Union")
_GENERICS = "__pydantic_generic_metadata__"


def reference_to(hint: Any) -> ClassReference:
    """Return the reference to a class, or to a type argument of a generic pydantic model."""
    if type(hint) is TypeVar:
        return (hint.__module__, hint.__name__)
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in (Union, UnionType):
        return (*_UNION, *map(reference_to, arguments))
    if _is_class(hint):
        # ``Model[int]`` is a real class in pydantic, which keeps its origin and arguments where `typing` misses them.
        generics = vars(hint).get(_GENERICS) or {}
        origin = generics.get("origin") or hint
        arguments = generics.get("args", ())
    if hint is None:
        origin = NoneType
    if not _is_class(origin):
        # This is no class, as with a ``Literal``. Nothing has the empty name, so a lookup finds nothing.
        return ("", "")
    return (*_name_of(origin), *map(reference_to, arguments))


def as_reference(stored: list[Any]) -> ClassReference:
    module, name, *arguments = stored
    return (str(module), str(name), *map(as_reference, arguments))


def find_loaded(module: str, name: str) -> Any:
    """Return a module's attribute or None. This reads namespaces directly, since getattr can trigger a lazy import."""
    found: Any = sys.modules.get(current_module(module) if module[:7] == "tenure." else module)
    # Two shortcuts, because each object among a call's arguments is compared with the classes of several libraries.
    if found is None:
        return None
    if type(found) is ModuleType and "." not in name:
        return found.__dict__.get(name)
    for part in name.split("."):
        try:
            namespace = vars(found) if _is_class(found) else object.__getattribute__(found, "__dict__")
            found = namespace.get(part)
        except AttributeError:
            return None
    return found


def require_loaded(module: str, name: str) -> Any:
    """Return a module's attribute, or raise LookupError if the module is not loaded."""
    found = find_loaded(module, name)
    if found is None:
        raise LookupError(f"{module}.{name} is not loaded. Import {module.partition('.')[0]} before the call")
    return found


def derives(cls: type, module: str, name: str) -> bool:
    """Return whether ``cls`` is or inherits from the named class, without importing its module."""
    return find_loaded(module, name) in cls.__mro__


def _is_class(value: object) -> TypeGuard[type]:
    return issubclass(type(value), type)


def _name_of(cls: type) -> tuple[str, str]:
    try:
        module = str(type.__getattribute__(cls, "__module__"))
    except AttributeError:
        module = ""
    module = stored_module(module)
    # A multiprocessing child calls the main script "__mp_main__". Use "__main__", so that parent and child give a class
    # the same name.
    return ("__main__" if module == "__mp_main__" else module, type.__getattribute__(cls, "__qualname__"))


def _list_own_hints(cls: type) -> list[Any]:
    """Return the types that a class itself mentions, as its generic origin, its type arguments and its fields."""
    namespace = vars(cls)
    generics = namespace.get(_GENERICS) or {}
    hints = [generics.get("origin"), *generics.get("args", ())]
    annotations = namespace.get("__annotations__")
    if isinstance(annotations, dict):
        hints += annotations.values()
    hints += [field.annotation for field in namespace.get("__pydantic_fields__", {}).values()]
    hints += [field.type for field in namespace.get("__dataclass_fields__", {}).values()]
    return hints


def _list_traits(cls: type) -> list[object]:
    """Return what tells a factory's classes apart: their bases, their members, and what their methods capture."""
    parts: list[Any] = list(cls.__bases__)
    for name, member in list(vars(cls).items()):
        if name == "__slotnames__":  # Copying an instance adds this.
            continue
        parts += [name, member]
        function = member.fget if type(member) is property else member
        if type(function) is FunctionType:
            with suppress(ValueError):  # a variable is not assigned yet
                parts += [cell.cell_contents for cell in function.__closure__ or ()]
    return [_describe_trait(each) for each in parts]


def _describe_trait(value: Any) -> object:
    if type(value) is FunctionType:
        return value.__code__
    if type(value) in (str, bytes, int, float, bool, Decimal):
        return repr(value)
    return _name_of(value if _is_class(value) else type(value))


class ClassFinder:
    """Finds the classes of one stored result. It imports no module but Tenure's own."""

    def __init__(self, hint: Any) -> None:
        self._hint = hint
        self._found: dict[tuple[ClassReference, tuple[str, ...]], Any] = {}

    def find(self, reference: ClassReference, fields: tuple[str, ...] = ()) -> Any:
        """Return the class, or None if it is not loaded. ``fields`` chooses among named tuples of one name."""
        key = (reference, fields)
        if key not in self._found:
            self._found[key] = self._resolve(reference, fields)
        return self._found[key]

    def _resolve(self, reference: ClassReference, fields: tuple[str, ...]) -> Any:
        """Find a class by its name. For a generic pydantic model, prefer the variant with the stored type arguments."""
        module, name, *arguments = reference
        cls = self._find_by_name(module, name, fields)
        if cls is None or not arguments or _GENERICS not in vars(cls):
            return cls
        for each in self._hinted_classes:
            if reference_to(each) == reference and issubclass(each, cls):
                return each
        # Build the variant, such as ``Model[int]``. That fails if a type argument is not loaded.
        with suppress(Exception):
            return cls[tuple(map(self._build_type_argument, arguments))]
        existing_variants: list[type] = type.__subclasses__(cls)
        for variant in existing_variants:
            if reference_to(variant) == reference:
                return variant
        # The class without type arguments works too, because pydantic ignores them when it compares instances.
        return cls

    def _build_type_argument(self, reference: ClassReference) -> Any:
        """Rebuild one type argument of a generic model. Raise LookupError if its class is not loaded."""
        module, name, *arguments = reference
        if (module, name) == _UNION:
            return reduce(operator.or_, map(self._build_type_argument, arguments))
        variable = find_loaded(module, name)
        if type(variable) is TypeVar:
            return variable
        cls = self.find(reference)
        if cls is None:
            raise LookupError(reference)
        # `find` has already applied the arguments of a pydantic model. Others, as in ``list[int]``, are applied here.
        if not arguments or _GENERICS in vars(cls):
            return cls
        return GenericAlias(cls, tuple(map(self._build_type_argument, arguments)))

    def _find_by_name(self, module: str, name: str, fields: tuple[str, ...]) -> Any:
        """Search the hinted classes, then the module's attributes, and then all classes. Return None if none fits."""
        for each in self._hinted_classes:
            if _name_of(each) == (module, name):
                return each
        package = sys.modules["tenure"]
        if module.startswith("tenure.") and name in package.__all__ and find_loaded(module, name) is None:
            getattr(package, name)  # This loads a class that only the replayed call itself has named.
        cls = find_loaded(module, name)
        if _is_class(cls):
            return cls
        # No class was found under the stored module name, so search by class name alone. The class may have moved, or
        # its module may have run as a script in one process and been imported in the other.
        moved = [each for each in self._hinted_classes if each.__name__ == name.rpartition(".")[2]]
        return moved[0] if len(moved) == 1 else self._find_latest(module, name, fields)

    def _find_latest(self, module: str, name: str, fields: tuple[str, ...]) -> type | None:
        """Return the latest definition of a name, which is the right one for a class that each attempt defines."""
        namesakes = self._classes_by_name.get((module, name), [])
        if fields:
            namesakes = [each for each in namesakes if getattr(each, "_fields", None) == fields]
        if not namesakes:
            return None
        if any(_list_traits(each) != _list_traits(namesakes[-1]) for each in namesakes[:-1]):
            warn_once(
                "different classes have the name %s, and a replay uses the latest, which may be the wrong one. Name "
                "the class in the function's return annotation, or return plain data",
                f"{module}.{name}",
            )
        return namesakes[-1]

    @cached_property
    def _hinted_classes(self) -> list[type]:
        """The classes that the expected type mentions, directly or in the annotations of its fields."""
        seen: dict[int, Any] = {}
        pending = [self._hint]
        while pending:
            hint = pending.pop()
            if id(hint) in seen:
                continue
            seen[id(hint)] = hint
            pending += [get_origin(hint), *get_args(hint)]
            if _is_class(hint):
                for each in hint.__mro__:
                    pending += _list_own_hints(each)
        return [hint for hint in seen.values() if _is_class(hint)]

    @cached_property
    def _classes_by_name(self) -> dict[tuple[str, str], list[type]]:
        """Every class by name, including those defined in functions."""
        classes: list[type] = [object]
        seen: set[int] = set()
        for cls in classes:  # The list grows while it is read.
            subclasses: list[type] = type.__subclasses__(cls)
            new = [each for each in subclasses if id(each) not in seen]
            seen.update(map(id, new))
            classes += new
        by_name: dict[tuple[str, str], list[type]] = {}
        for cls in classes:
            by_name.setdefault(_name_of(cls), []).append(cls)
        return by_name
