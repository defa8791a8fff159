"""The fingerprint of a call of an idempotent function, which says whether a stored key is that of the same work.

It has the parts of `_Parts`, and both clients write them. Only the first 64 bytes decide, because a cluster below
feature level 11 stores no more. A part that is all zeros on either side matches. Release 0.10.0 reads ``payload`` and
``name`` as they are, and has the digests of a definition and of an object in place of the next five parts.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from tenure._base.fingerprint import BYTES_MAX, MARKER, PAYLOAD_BYTES, Fingerprint, fingerprint, hash_declared_fields
from tenure._base.text import shorten
from tenure._durable.inputs import ITEM_DIGITS, NAME_DIGITS, FrozenVariables, Inputs
from tenure._inspection.identity.arguments import digest
from tenure._inspection.identity.captured import Variable, list_captured
from tenure._inspection.identity.input_values import digest_copy
from tenure._inspection.identity.instances import naming_attributes
from tenure._jobs.views import find_run

AGENT_BYTES_MAX = 64
_PYTHON = b"\xf7\x02p"
_TYPESCRIPT = b"\xf7\x02t"
_SIZES = (PAYLOAD_BYTES, len(MARKER), 8, len(_PYTHON), 3, 3, 3, 4, BYTES_MAX)
_OLDER_PART_BYTES = 8
_PASS_PAYLOAD = (
    "Only if it is the same work, pass payload= a function that returns the arguments that must be equal, by name. "
    "That helps the keys stored from then on"
)
_HAS_PAYLOAD = "A new or changed payload applies only to the keys stored from then on"
# A deploy can change a definition. It thus tells two functions apart only if this process has both.
_definitions: set[bytes] = set()


class _Parts(NamedTuple):
    payload: bytes  # the hash of the arguments, or of the value of ``payload=``
    marker: bytes
    name: bytes
    language: bytes
    agent: bytes
    code: bytes  # Like the name, the agent and the definition, it is all zeros with ``payload=``.
    definition: bytes
    inputs: bytes
    names: bytes  # the agent's name, a NUL, and the items of the inputs

    @classmethod
    def split(cls, whole: bytes) -> _Parts:
        return cls(*(whole[sum(_SIZES[:at]) :][:size] for at, size in enumerate(_SIZES)))


class Callee:
    """An idempotent function of an agent. ``agent`` is empty if its name is not the same in every process."""

    def __init__(self, function: Callable[..., Any], agent: str) -> None:
        self._frozen = None if find_run() else FrozenVariables(function, ())
        self.function = function
        self.agent = shorten(agent, AGENT_BYTES_MAX).replace("\0", "")
        self._inner = inner = inspect.unwrap(function.func if isinstance(function, functools.partial) else function)
        self.path = path = getattr(inner, "__qualname__", type(inner).__qualname__).rpartition("<locals>.")[2]
        # Python's ``send_mail`` may share a key with TypeScript's ``sendMail``.
        name = path.rpartition(".")[2].replace("_", "").lower()
        if name == "<lambda>":
            code = inner.__code__
            name = ""
            path = repr((code.co_code, code.co_names, [each for each in code.co_consts if isinstance(each, str)]))
        self.name_digest = _digest_part(name)
        self.agent_digest = hashlib.sha256(agent.encode()).digest() if agent else b""
        self.definition = _digest_part(f"{getattr(inner, '__module__', '')} {path}")
        _definitions.add(self.definition)

    def read_variables(self) -> Mapping[str, Variable]:
        return list_captured(self.function) if self._frozen is None else self._frozen.read()

    @functools.cached_property
    def code_digest(self) -> bytes:
        """It is read at the first call, because the function may use others that are defined after it."""
        inner = self._inner if inspect.isroutine(self._inner) else type(self._inner).__call__
        return fingerprint(_describe_code(getattr(inner, "__code__", None), getattr(inner, "__globals__", {}), set()))


class CallFingerprint(Fingerprint):
    _callee: Callee
    inputs: Inputs
    _payload: object
    # With ``payload=``, returns the fingerprint of the same call without it, or None if its inputs cannot be read.
    read_unstated: Callable[[], CallFingerprint | None] | None = None

    @classmethod
    def of(cls, callee: Callee, inputs: Inputs, payload: object, *, is_stated: bool) -> CallFingerprint:
        """``is_stated`` is True if ``payload`` is the value of that option, and not the arguments."""
        try:
            payload_hash = fingerprint(payload)
        except (TypeError, ValueError):
            payload_hash = bytes.fromhex(digest_copy([inputs.copy.get(name) for name in inputs.sources.arguments]))
        digests = (callee.name_digest, callee.agent_digest, callee.code_digest, callee.definition)
        name, agent, code, definition = [b""] * len(digests) if is_stated else digests
        whole = bytes.fromhex(inputs.digests[NAME_DIGITS:ITEM_DIGITS])
        parts = (payload_hash, MARKER, name, _PYTHON, agent, code, definition, whole)
        head = b"".join(each[:size].ljust(size, b"\0") for each, size in zip(parts, _SIZES, strict=False))
        self = cls((head + callee.agent.encode() + b"\0" + bytes.fromhex(inputs.digests[ITEM_DIGITS:]))[:BYTES_MAX])
        self._callee = callee
        self.inputs = inputs
        self._payload = payload
        return self

    def explain_difference(self, key: str, stored: bytes) -> str:
        problem = self._find_difference(stored)
        remedy = _PASS_PAYLOAD if self.read_unstated is None else _HAS_PAYLOAD
        other = _Parts.split(stored)
        was_stated = other.marker == MARKER and not any(other.name + other.code + other.definition)
        if problem and not was_stated and self.read_unstated and (unstated := self.read_unstated()):
            problem = unstated._find_difference(stored)  # The key may be older than the option.
        return problem and (
            f"{self._callee.path} was not called, because the key {key!r} was used before {problem}. Give each piece "
            f"of work its own key, as with a prefix. {remedy}"
        )

    def _find_difference(self, stored: bytes) -> str:
        own, other = _Parts.split(self), _Parts.split(stored)
        if other.marker != MARKER:
            return "" if self._has_payload(stored) else "with other arguments"
        if _differ(own.name, other.name):
            return "by another function"
        if other.language not in (_PYTHON, _TYPESCRIPT):
            return self._find_older_difference(other.payload, stored[-2 * _OLDER_PART_BYTES :], any(own.code))
        agent, _, items = other.names.partition(b"\0")
        if _differ(own.agent, other.agent) and _differ(own.code, other.code):
            first = repr(agent.decode(errors="replace")) if agent else "with another name"
            return f"by a different function of the agent {first}, and this is the agent {self._callee.agent!r}"
        if _differ(own.definition, other.definition) and any(each[:3] == other.definition for each in _definitions):
            return "by another function"
        if own.language != other.language or any(own.code) != any(other.code):
            return "" if own.payload == other.payload else "with other arguments"
        if not other.names or len(stored) == BYTES_MAX:  # Its items are missing or cut off.
            return "" if own.inputs == other.inputs else "with other inputs"
        names = self.inputs.list_other(self.inputs.digests[:NAME_DIGITS] + (other.inputs + items).hex())
        return f"with another value of {', '.join(names)}" if names else ""

    def _find_older_difference(self, payload: bytes, rest: bytes, has_callee: bool) -> str:
        definition, instance = rest[:_OLDER_PART_BYTES], rest[_OLDER_PART_BYTES:]
        if not self._has_payload(payload):
            return "with other arguments"
        if has_callee and _differ(definition, self._callee.definition) and definition in _definitions:
            return "by another function"
        data = {} if "self" in self.inputs.reader.exempt else naming_attributes(self.inputs.sources.instance)
        return "with another value of self" if data and _differ(instance, _digest_part(digest(data))) else ""

    def _has_payload(self, stored: bytes) -> bool:
        with suppress(TypeError, ValueError):
            return stored in (self[:PAYLOAD_BYTES], hash_declared_fields(self._payload))
        return False


def _describe_code(value: object, scope: Mapping[str, object], seen: set[CodeType]) -> object:
    """Describe code by what it does, with the functions of its module that it uses, and not by its place."""
    if type(value) is not CodeType:
        return sorted(map(repr, value)) if type(value) is frozenset else repr(value)
    if value in seen:
        return None
    seen.add(value)
    functions = (inspect.unwrap(each) for each in map(scope.get, value.co_names) if type(each) is FunctionType)
    used = [each.__code__ for each in functions if getattr(each, "__globals__", None) is scope]
    parts = [_describe_code(each, scope, seen) for each in (*value.co_consts, *used)]
    return [value.co_code.hex(), value.co_names, parts]


def _digest_part(value: str) -> bytes:
    return fingerprint(value)[:_OLDER_PART_BYTES] if value else b""


def _differ(one: bytes, other: bytes) -> bool:
    return one != other and any(one) and any(other)
