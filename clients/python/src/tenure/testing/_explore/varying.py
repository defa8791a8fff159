"""Finds the inputs that ``varies=`` would have to name, and reports all of one function together.

Rules
  * An input that differs in a replay, or whose change a replay lacks, is a problem. The scenario continues as if it
    were excused, so that it also shows the later ones.
  * Other inputs differ only in production, because a test has one process and a predictable model. They are recognized
    by their looks, so alone they only cause a note.
  * The arguments of a call without a key identify it, and the dependencies of a loop identify that. Advice to exempt
    some of them needs others that tell the calls apart, and a key if it names a whole argument.
"""

from __future__ import annotations

import functools
import inspect
import json
import math
import os
import re
import socket
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from types import CodeType
from typing import Any, NamedTuple

from tenure._base.credentials import has_secret, is_credential
from tenure._durable.calls import Call
from tenure._durable.input_advice import advise_varies
from tenure._durable.inputs import Sources, is_within
from tenure._durable.restoring.input_changes import name_changed
from tenure._inspection.changes.stored import detach
from tenure._inspection.codec.object_state import declares_fields
from tenure._inspection.identity.input_parts import CLASS, TAG
from tenure._inspection.identity.input_values import Reader

DIFFERS = "differs"
IS_LOST = "lacks the call's change"
IS_CREDENTIAL = "is a credential, which may be rotated"
IS_CLOCK = "is a time from the clock"
OTHERWISE = "Otherwise, take each such value from a step, and return data instead of changing it."
PROSE_WORDS_MIN = 3
RECENT_S = 86_400
_HEADER = re.compile(r"[A-Za-z]+([.-][A-Za-z]+)+")  # Other keys that are no identifiers may be values.
_WORD = re.compile(r"\w[\w-]*")
_RANDOM_ID = re.compile(r"(?=[0-9]*[a-f])(?=[a-f]*[0-9])[0-9a-f]{8}|[0-9a-f]{8}(-[0-9a-f]{4}){3}")
_FORMAT = re.compile(rb"^tenure-value:\d+:")  # precedes a result that is more than JSON
_UPTIME = re.compile(r"\d+\.\d{5,}")
_TIME_OF_DAY = re.compile(r"\d{4}-\d\d-\d\d.\d\d:")


class SeenCall(NamedTuple):
    call: Call
    token: int  # of the attempt that has made it first
    identity: dict[str, object]  # a copy of each field of its arguments, if it has no key
    is_loop: bool = False
    copy: Mapping[str, Any] = {}  # of its inputs


def read_identity(call: Call, arguments: object) -> dict[str, object]:
    """Return the fields that identify a decorated function's call. Those of ``self`` are last."""
    sources = Sources(has_key=False) if call.inputs is None else call.inputs.sources
    with suppress(Exception):
        if call.site and not sources.has_key and isinstance(arguments, functools.partial):
            named = inspect.signature(arguments.func).bind(*arguments.args, **arguments.keywords).arguments
            named = {name: each for name, each in named.items() if name in sources.arguments or _is_scalar(each)}
            named |= {"self": sources.instance} if declares_fields(type(sources.instance)) else {}
            return list_fields(Reader(sources.varies).read_inputs(named))
    return {}


@dataclass
class _Function:
    """A step, an effect, a tool or a loop. ``found`` and ``suspected`` say what is wrong with each of its inputs."""

    found: dict[str, str] = field(default_factory=dict)
    suspected: dict[str, str] = field(default_factory=dict)
    is_held: bool = False
    sources: Sources = field(default_factory=Sources)
    identities: list[dict[str, object]] = field(default_factory=list)  # those of its calls in the first run

    def find_key(self, names: list[str]) -> list[str] | None:
        """Return the key that excusing these inputs needs, or None if the other fields may not tell calls apart."""
        fields = [*dict.fromkeys(name for each in self.identities for name in each)]
        kept = [each for each in fields if not is_within(each, names)]
        if kept == fields:
            return []
        key = []
        needs_key = not self.sources.decorator and not set(names).isdisjoint(map(_find_root, fields))
        if needs_key:
            key = [each for each in dict.fromkeys(map(_find_root, fields)) if each not in map(_find_root, names)]
            key = [each for each in key if each != "self"]
            kept = [each for each in fields if is_within(each, key)]
        # By convention, the first field says which item a call is for. A clock or a credential does not.
        first = [each for each in fields if self.suspected.get(each) not in (IS_CLOCK, IS_CREDENTIAL)][:1]
        is_distinct = self._count_calls(kept) == self._count_calls(fields)
        return key if is_distinct and set(first) <= set(kept) and (key or not needs_key) else None

    def _count_calls(self, fields: list[str]) -> int:
        return len({repr([each.get(name) for name in fields]) for each in self.identities})

    def list_names(self) -> list[str]:
        return [*self.found, *self.suspected, *self.sources.varies]

    def explain(self) -> str:
        return ", and ".join(f"{name} {why}" for name, why in sorted((self.suspected | self.found).items()))


class Varying:
    def __init__(self, handler: object, payload: bytes) -> None:
        self.functions: defaultdict[str, _Function] = defaultdict(_Function)  # by name
        literals = _list_texts(getattr(handler, "__code__", None))
        self._given = _list_words([payload.decode(errors="replace"), *literals])
        self._stored: set[str] = set()  # the words in the results of the first run
        self._started = time.time()

    def _find(self, call: Call) -> _Function:
        function = self.functions[call.name]
        function.sources = function.sources if call.inputs is None else call.inputs.sources
        return function

    def add(self, call: Call, names: Iterable[str], why: str, *, is_held: bool) -> None:
        function = self._find(call)
        function.found |= dict.fromkeys(names, why)
        function.is_held |= is_held

    def inspect(self, seen: SeenCall | None, stored: bytes) -> None:
        """Look at a finished call or a new loop of the first run, whose process is as new as it is after a crash."""
        if seen is None:  # The handler has begun this record itself.
            return
        call = seen.call
        result, changes = detach(stored)
        function = self._find(call)
        function.identities.append(seen.identity)
        # A later occurrence runs its steps again, and then meets an effect with job scope.
        known = self._given if call.has_job_scope else self._given | self._stored
        values = (seen.identity if call.is_effect else {}) | list_fields(call.inputs.copy if call.inputs else {})
        for name, copy in values.items():
            reasons = (self._suspect(label, text, known) for label, text in _list_leaves(copy, name))
            if why := next(filter(None, reasons), ""):
                function.suspected[name] = why
        function.suspected |= dict.fromkeys(name_changed(changes), f"{IS_LOST} in a new process")
        with suppress(ValueError):
            self._stored |= _list_words(_list_texts(json.loads(_FORMAT.sub(b"", result))))

    def compare(self, unreached: SeenCall, new: SeenCall, *, is_held: bool) -> bool:
        """Note the fields that make a call look like new work. Return True if those have caused a hold."""
        function = self.functions[new.call.name]
        names = [name for name, value in new.identity.items() if unreached.identity.get(name) != value]
        if unreached.call.name != new.call.name or not names or not function.identities:
            return False
        if function.find_key(names) is None:
            return False
        # A step may be meant to run again, as for the present time.
        (function.found if is_held else function.suspected).update(dict.fromkeys(names, DIFFERS))
        function.is_held |= is_held
        return is_held

    def advise(self, function: _Function) -> str:
        """Return advice with the complete option, which includes the names that it already has."""
        key = function.find_key(function.list_names())
        if key is None:
            return "Take each such value from a step."
        # The dependencies and the tools of a loop share their adapter's option.
        option = (function.sources.decorator, function.sources.varies)
        sharing = [each for each in self.functions.values() if (each.sources.decorator, each.sources.varies) == option]
        harmless = [each for each in sharing if option[0] and each.find_key(each.list_names()) is not None]
        names = {name for each in (function, *harmless) for name in each.list_names()}
        outermost = sorted(name for name in names if not is_within(name, names - {name}))
        return f"If that is harmless, {advise_varies(outermost, option[0], key)}."

    def list_notes(self) -> Iterator[str]:
        shown = {each.explain() for each in self.functions.values() if each.found}
        for name, each in self.functions.items():
            # An adapter may record a second loop with the same dependencies.
            is_repeat = each.sources.decorator and each.explain() in shown
            if each.suspected and not each.found and not is_repeat:
                shown.add(each.explain())
                problem = f"{quote(name)} may be held or run again, as {each.explain()}"
                yield f"Note: in production, {problem}. {self.advise(each)}"

    def _suspect(self, label: str, text: str, known: set[str]) -> str:
        """Return why a value may differ in production, or "". The ``known`` words are the same in every attempt."""
        words = _list_words([text]) - known
        if not words or text.startswith("<lambda>"):  # That stands for a captured function.
            return ""
        if is_credential(label) or has_secret(text):
            return IS_CREDENTIAL
        if self._is_now(text, known):
            return IS_CLOCK
        if text.startswith(tempfile.gettempdir() + os.sep) and "pytest-of-" not in text:
            return "is a temporary path"
        if any(f"-{each}-" in f"-{word}-" for word in words for each in (os.getpid(), socket.gethostname())):
            return "names this process or host"
        if any(map(_RANDOM_ID.search, words)):
            return "looks like a random ID"
        if " " in text and sum(map(str.isalpha, words)) >= PROSE_WORDS_MIN:
            return "has a text that a model or a deploy could reword"
        return ""

    def _is_now(self, text: str, known: set[str]) -> bool:
        """Return whether a text is near the present time: in ISO form, in seconds or parts of them, or as an uptime."""
        try:
            at = datetime.fromisoformat(text) if _TIME_OF_DAY.match(text) else None
            moment = float(text) if at is None else at.timestamp()
        except ValueError:
            return False
        if at and known.issuperset(map(str, (at.minute, at.second, at.microsecond))):  # A step stores these numbers.
            return False
        if _UPTIME.fullmatch(text) and math.isclose(moment, time.monotonic(), rel_tol=0.1):
            return True
        return any(self._started - RECENT_S < moment / unit < time.time() + RECENT_S for unit in (1, 10**3, 10**9))


def quote(name: str) -> str:
    """A loop's name already has quotes."""
    return name if name.endswith("'") else f'"{name}"'


def list_fields(copy: Mapping[str, Any]) -> dict[str, object]:
    """Return the innermost parts of a copy that ``varies=`` can name. A field of many items has all their values."""
    fields: defaultdict[str, list[object]] = defaultdict(list)

    def take_fields(part: Any, name: str) -> object:
        """Move the fields of a part to ``fields``, and return the rest."""
        if type(part) is list:
            return [take_fields(each, name) for each in part]
        if type(part) is not dict:
            return part
        rest = {}
        for key, each in part.items():
            if key.isidentifier() or (_HEADER.fullmatch(key) and type(each) not in (list, dict)):
                add(each, f"{name}.{key}")
            elif key != CLASS:
                rest[key] = take_fields(each, name)
        return rest

    def add(part: Any, name: str) -> None:
        if (rest := take_fields(part, name)) or type(part) is not dict:
            fields[name].append(rest)

    for name, each in copy.items():
        add(each, name)
    return dict(fields)


def narrow(names: Iterable[str], first: Mapping[str, Any], later: Mapping[str, Any]) -> list[str]:
    """Replace each input that differs with those of its fields that do, if both copies have the same ones."""
    old, new = list_fields(first), list_fields(later)
    found = []
    for name in names:
        inner = [each for each in old | new if is_within(each, [name]) and old.get(each) != new.get(each)]
        found += inner if inner and all(each in old and each in new for each in inner) else [name]
    return found


def _find_root(name: str) -> str:
    return name.partition(".")[0]


def _is_scalar(value: object) -> bool:
    return isinstance(value, str | bytes | int | float)


def _list_leaves(copy: Any, label: str) -> Iterator[tuple[str, str]]:
    """Yield the texts and numbers in a copy, each with the name of its field. Of the hashes, only a secret's counts."""
    if type(copy) is dict:
        yield from (leaf for key, each in copy.items() if key != CLASS for leaf in _list_leaves(each, key))
    elif type(copy) is list and copy[:1] == [TAG]:
        kind, *parts = copy[1:]
        if kind not in ("bytes", "digest"):
            yield from _list_leaves(parts, kind if kind == "secret" else label)
    elif type(copy) is list:
        yield from (leaf for each in copy for leaf in _list_leaves(each, label))
    elif type(copy) in (str, int, float):
        yield label if type(copy) is str else "", str(copy)  # A number of tokens is no credential.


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
