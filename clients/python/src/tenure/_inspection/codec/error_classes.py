"""Finds the class of a stored error, so that the handler's ``except`` clause matches it again.

If several classes have the stored name, a *combined* class derives from all of them, so that it matches any such
clause.
"""

from __future__ import annotations

import importlib
import sys
from contextlib import suppress
from typing import Any

from tenure._base.runtime.host_process.inspection import find_in_callers, list_instances
from tenure._base.stored_modules import current_module
from tenure._inspection.codec.loaded_classes import ClassReference, find_loaded, reference_to

# Stored data can cause an import only of these packages. A replay skips the call that would have loaded them.
_LIBRARIES = {
    "aiohttp", "anthropic", "anyio", "botocore", "email", "grpc", "http", "httpcore", "httpcore2", "httpx", "httpx2",
    "litellm", "mcp", "mcp_types", "multidict", "openai", "psycopg", "pydantic_core", "requests", "resend", "slack_sdk",
    "smtplib", "sqlite3", "stripe", "tenacity", "tenure", "urllib", "urllib3", "yarl",
}  # fmt: skip
_COMBINED = "_tenure_combined"  # the attribute in which a class from `_combine` has the reference that it stands for


def is_library(module: str) -> bool:
    return module.partition(".")[0] in _LIBRARIES


def import_library(module: str) -> None:
    """Import a module of a known library, but never one such as ``__main__``, which would run a program."""
    if module not in sys.modules and is_library(module) and "__" not in module:
        with suppress(ImportError):
            importlib.import_module(current_module(module))


def reference_to_error(cls: type) -> ClassReference:
    """Return the reference to an error's class.

    If the class has the same name as one of its bases, as in pydantic-ai, the reference also lists the bases.
    """
    reference = reference_to(cls)
    shares_name_with_base = reference in map(reference_to, cls.__mro__[1:])
    if not shares_name_with_base:
        return reference
    # A combined class is stored under the reference for which it was created.
    if reference == vars(cls).get(_COMBINED):
        return reference
    return (*reference, *map(reference_to_error, cls.__bases__))


def find_error_class(reference: ClassReference) -> Any:
    """Return the class of an error. Raises LookupError if this process does not have it."""
    module, name, *bases = reference
    import_library(module)
    # The class has the name of one of its bases, so the name alone would find the wrong one.
    if bases:
        definitions = _list_definitions(reference)
        return definitions[0] if definitions else _combine(reference, list(map(find_error_class, bases)))
    named = find_loaded(module, name)
    if isinstance(named, type) and issubclass(named, BaseException):
        return named
    if module == "botocore.errorfactory":
        return _find_aws_class(reference)
    definitions = _list_definitions(reference)
    if not definitions:
        raise LookupError(f"the class {module}.{name} is not loaded")
    if len(definitions) == 1:
        return definitions[0]
    # A class inside a handler is defined again by each run.
    return find_in_callers(definitions) or _combine(reference, definitions)


def _find_aws_class(reference: ClassReference) -> type:
    """Return a class that matches an AWS error. Each botocore session and service has its own error classes."""
    # Reading ``exceptions`` makes a client create its classes, so that the search below finds them.
    for client in list_instances(find_loaded("botocore.client", "BaseClient")):
        getattr(client, "exceptions", None)
    definitions = _list_definitions(reference)
    if len(definitions) == 1:
        return definitions[0]
    return _combine(reference, definitions or [find_loaded("botocore.exceptions", "ClientError")])


def _list_definitions(reference: ClassReference) -> list[type]:
    """Return the exception classes of this name, latest first."""
    name = reference[1]
    named = (each for each in _list_exception_classes() if each.__qualname__ == name)
    return [each for each in named if reference_to_error(each) == reference and _COMBINED not in vars(each)]


def _list_exception_classes() -> list[type]:
    """Return every exception class of this process once, latest first."""
    classes: list[type] = [BaseException]
    for cls in classes:  # The list grows while it is read.
        subclasses: list[type] = type.__subclasses__(cls)
        # The first test spares most classes the slow search of the list. Duplicates are removed below.
        classes += [each for each in subclasses if each.__base__ is cls or each not in classes]
    return list(dict.fromkeys(reversed(classes)))


def _combine(reference: ClassReference, bases: list[type]) -> type:
    """Return a class that an ``except`` clause for any of the bases catches."""
    module, name = reference[:2]
    members = {"__module__": module, "__qualname__": name, _COMBINED: reference}
    return type(name.rpartition(".")[2], tuple(bases), members)
