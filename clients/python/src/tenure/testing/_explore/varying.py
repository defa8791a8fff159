"""Finds the inputs that ``varies=`` would have to name, and reports all of one function together.

Rules
  * An input that differs in a replay, or whose change a replay lacks, is a problem. The scenario continues as if it
    were excused, so that it also shows the later ones.
  * Other inputs differ only in production, because a test has one process and a predictable model. They are recognized
    by their looks, so alone they only cause a note.
  * The arguments of a call without a key identify it, so the advice for those includes a key.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import re
import socket
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from types import CodeType
from typing import Any, NamedTuple

from tenure._base.credentials import MASK, has_secret, is_credential
from tenure._durable.calls import Call
from tenure._durable.input_advice import advise_varies
from tenure._durable.inputs import Inputs
from tenure._durable.restoring.input_changes import name_changed
from tenure._inspection.changes.stored import detach
from tenure._inspection.identity.arguments import exactly
from tenure._inspection.identity.input_values import show_copy

DIFFERS = "differs"
IS_LOST = "lacks the call's change"
OTHERWISE = "Otherwise, take each such value from a step, and return data instead of changing it."
PROSE_WORDS_MIN = 3
RECENT_S = 3_600
UPTIME_DIGITS_MIN = 4
_WORD = re.compile(r"\w[\w-]*")
_RANDOM_ID = re.compile(r"(?=[0-9]*[a-f])(?=[a-f]*[0-9])[0-9a-f]{8}|[0-9a-f]{8}(-[0-9a-f]{4}){3}")


class SeenCall(NamedTuple):
    call: Call
    token: int  # of the attempt that has made it first
    identity: dict[str, object]  # its arguments, if it has no key


def read_identity(call: Call, arguments: object) -> dict[str, object]:
    """Return the arguments that identify a decorated function's call, if they are plain data."""
    has_key = call.inputs is not None and call.inputs.sources.has_key
    with suppress(Exception):
        if call.site and not has_key and isinstance(arguments, functools.partial):
            named = inspect.signature(arguments.func).bind(*arguments.args, **arguments.keywords).arguments
            return {} if "self" in named else {name: exactly(each) for name, each in named.items()}
    return {}


@dataclass
class _Function:
    """A step, an effect or a tool. ``found`` and ``suspected`` say what is wrong with each of its inputs."""

    found: dict[str, str] = field(default_factory=dict)
    suspected: dict[str, str] = field(default_factory=dict)
    is_held: bool = False
    inputs: Inputs | None = None
    identities: list[dict[str, object]] = field(default_factory=list)  # those of its calls in the first run

    def find_key(self, names: Iterable[str]) -> list[str] | None:
        """Return the key that excusing these inputs needs, or None if the other arguments may not tell calls apart."""
        arguments = [*dict.fromkeys(name for each in self.identities for name in each)]
        key = [each for each in arguments if each not in names]
        if key == arguments:
            return []
        values = {repr([each.get(name) for name in key]) for each in self.identities}
        # By convention, the first argument says which item a call is for.
        return key if arguments[0] in key and len(values) == len(self.identities) else None

    def explain(self) -> str:
        return ", and ".join(f"{name} {why}" for name, why in sorted((self.suspected | self.found).items()))

    def advise(self) -> str:
        """Return advice with the complete option, which includes the names that it already has."""
        names = sorted({*self.found, *self.suspected, *(self.inputs.sources.varies if self.inputs else ())})
        key = self.find_key(names)
        if key is None:
            return "Take each such value from a step."
        return (
            f"If that is harmless, {advise_varies(names, self.inputs.sources.decorator if self.inputs else '', key)}."
        )


class Varying:
    def __init__(self, handler: object, payload: bytes) -> None:
        self.functions: defaultdict[str, _Function] = defaultdict(_Function)  # by name
        literals = _list_texts(getattr(handler, "__code__", None))
        self._given = _list_words([payload.decode(errors="replace"), *literals])
        self._stored: set[str] = set()  # the words in the results of the first run

    def add(self, call: Call, names: Iterable[str], why: str, *, is_held: bool) -> None:
        function = self.functions[call.name]
        function.found |= dict.fromkeys(names, why)
        function.is_held |= is_held
        function.inputs = call.inputs or function.inputs

    def inspect(self, seen: SeenCall | None, stored: bytes) -> None:
        """Look at a finished call of the first run, whose process is as new as it is after a crash."""
        if seen is None:  # The handler has begun this record itself.
            return
        call, _, identity = seen
        result, changes = detach(stored)
        function = self.functions[call.name]
        function.inputs = call.inputs or function.inputs
        function.identities.append(identity)
        # A later occurrence runs its steps again, and then meets an effect with job scope.
        known = self._given if call.has_job_scope else self._given | self._stored
        values = (identity if call.is_effect else {}) | dict(
            _list_fields(show_copy(call.inputs.copy) if call.inputs else {})
        )
        function.suspected |= {name: why for name, data in values.items() if (why := _suspect(name, data, known))}
        function.suspected |= dict.fromkeys(name_changed(changes), f"{IS_LOST} in a new process")
        with suppress(ValueError):
            self._stored |= _list_words(_list_texts(json.loads(result)))

    def compare(self, unreached: SeenCall, new: SeenCall, *, is_held: bool) -> bool:
        """Note the arguments that make a call look like new work. Return True if those have caused a hold."""
        function = self.functions[new.call.name]
        names = [name for name, value in new.identity.items() if unreached.identity.get(name) != value]
        if unreached.call.name != new.call.name or not function.find_key(names):
            return False
        # A step may be meant to run again, as for the present time.
        (function.found if is_held else function.suspected).update(dict.fromkeys(names, DIFFERS))
        function.is_held |= is_held
        return is_held

    def list_notes(self) -> Iterator[str]:
        for name, each in self.functions.items():
            if each.suspected and not each.found:
                yield f'Note: in production, "{name}" may be held or run again, as {each.explain()}. {each.advise()}'


def _list_fields(fields: Any, prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, each in fields.items():
        if type(each) is dict and all(map(str.isidentifier, each)):
            yield from _list_fields(each, f"{prefix}{name}.")
        else:
            yield prefix + name, each


def _is_now(text: str) -> bool:
    """Return whether a text is a time of the last hour: in ISO form, or in seconds or milliseconds."""
    now = time.time()
    with suppress(ValueError):
        return len(text) > len("2027-01-01") and 0 <= now - datetime.fromisoformat(text).timestamp() < RECENT_S
    with suppress(ValueError):
        is_uptime = len(text.partition(".")[2]) > UPTIME_DIGITS_MIN and 0 <= time.monotonic() - float(text) < RECENT_S
        return is_uptime or any(0 <= now - float(text) / unit < RECENT_S for unit in (1, 1000))
    return False


def _suspect(name: str, data: object, known: set[str]) -> str:
    """Return why a value may differ in production, or "". The ``known`` words are the same in every attempt."""
    for text in _list_texts(data):
        words = _list_words([text]) - known
        is_credential_text = is_credential(name.rpartition(".")[2]) and isinstance(data, str) and bool(words)
        if is_credential_text or text == MASK or has_secret(text):
            return "is a credential, which may be rotated"
        if words and _is_now(text):
            return "is a time from the clock"
        if words and text.startswith(tempfile.gettempdir() + os.sep) and "pytest-of-" not in text:
            return "is a temporary path"
        if any(f"-{each}-" in f"-{word}-" for word in words for each in (os.getpid(), socket.gethostname())):
            return "names this process or host"
        if any(map(_RANDOM_ID.search, words)):
            return "looks like a random ID"
        if " " in text and sum(map(str.isalpha, words)) >= PROSE_WORDS_MIN:
            return "has a text that a model or a deploy could reword"
    return ""


def _list_texts(data: object) -> Iterator[str]:
    """Yield the leaves of JSON data, or the literals of a function's code."""
    parts = data.co_consts if isinstance(data, CodeType) else [*data.values()] if isinstance(data, dict) else data
    if isinstance(parts, list | tuple):
        for each in parts:
            yield from _list_texts(each)
    else:
        yield str(data)


def _list_words(texts: Iterable[str]) -> set[str]:
    return {word for text in texts for word in _WORD.findall(text)}
