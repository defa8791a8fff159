"""Prints the identities of calls with seeded odd arguments, one line for each. It runs with any client since 0.7.0.

LangChain is imported after the first third of the seeds. Where it is not installed, a class of the same name stands in.
"""

import asyncio
import collections
import collections.abc
import contextvars
import dataclasses
import datetime
import decimal
import enum
import functools
import importlib.util
import json
import math
import random
import sys
import types
import uuid
from typing import Any

import pydantic
from tenure._durable.definitions import Definition

try:
    from tenure._inspection.identity.arguments import digest
    from tenure._inspection.identity.hashing import Conversations
    from tenure._inspection.identity.message_ids import MessageIds
except ImportError:  # before release 0.9.0
    from tenure._durable.identity.arguments import digest
    from tenure._durable.identity.hashing import Conversations
    from tenure._durable.identity.message_ids import MessageIds
try:
    from tenure._durable.journal.locations import find_location
except ImportError:  # release 0.7.0
    from tenure._durable.journal.trails import find_trail as find_location

try:  # The payloads of older releases are still recognized by this hash.
    from tenure._base.fingerprint import hash_declared_fields as fingerprint
except ImportError:
    from tenure import fingerprint

Text = type("Text", (str,), {})
Number = type("Number", (int,), {})
Items = type("Items", (list,), {})
Fields = type("Fields", (dict,), {})
Pair = collections.namedtuple("Pair", "left right")
Limit = enum.Enum("Limit", {"NONE": math.inf, "ONE": 1.0, "BOTH": (1, "b")})
Role = enum.StrEnum("Role", ["user"])
Runtime = type("Runtime", (types.SimpleNamespace,), {"__module__": "langgraph.runtime"})
Note = dataclasses.make_dataclass("Note", ["body", ("tag", str, "a")])
Slotted = dataclasses.make_dataclass("Slotted", ["body", "tag"], slots=True, frozen=True)
Unset = dataclasses.make_dataclass("Unset", ["body", ("later", int, dataclasses.field(init=False))])
Wide = dataclasses.make_dataclass("Wide", [(f"field{at}", Any, at) for at in range(15)])
CONFIG = {"configurable": {"__pregel_send": None}}
SCALARS = [None, True, False, 0, 1, 1.0, -0.0, 0.5, 2**70, 2.0**60, "", "a", "\xe9\ud800", "long " * 500]
ODD = [math.nan, b"a", Text("a"), Number(1), *Limit, Role.user, decimal.Decimal("1.0"), datetime.date(2020, 1, 2)]
ODD += [uuid.UUID(int=1), frozenset({1, "a"}), range(2), Note, json.dumps, object()]


class Model(pydantic.BaseModel, extra="allow"):
    body: Any = None
    _private: Any = None


class Lazy:
    def __init__(self, target):
        self._target = target

    __class__ = property(lambda self: type(self._target))

    def __getattr__(self, name):
        return getattr(self._target, name)


@dataclasses.dataclass
class LaterSequence:
    body: Any

    def __iter__(self):
        return iter([self.body])


def import_langchain():
    """Return a class of messages, and the variable that holds the config of a graph's node."""
    if importlib.util.find_spec("langchain_core"):
        from langchain_core.messages import AIMessage
        from langchain_core.runnables.config import var_child_runnable_config

        return AIMessage, var_child_runnable_config
    base, config = map(types.ModuleType, ("langchain_core.messages.base", "langchain_core.runnables.config"))
    base.BaseMessage = pydantic.create_model("BaseMessage", __base__=Model, content=Any, id=Any)
    config.var_child_runnable_config = contextvars.ContextVar("config", default=None)
    sys.modules.update({each.__name__: each for each in (base, config)})
    return pydantic.create_model("AIMessage", __base__=base.BaseMessage), config.var_child_runnable_config


class Values:
    def __init__(self, seed, message_class):
        self.random = random.Random(seed)
        self.oddness = self.random.choice([0, 0.1, 0.5])
        self.message_class = message_class
        self.ids = []
        self.made = [[]]

    def make(self, depth=3):
        choose = self.random.choice
        is_odd = self.random.random() < self.oddness
        if depth == 0 or self.random.random() < 0.2:
            return choose(ODD if is_odd else SCALARS)
        one, other = self.make(depth - 1), self.make(depth - 1)
        plain = [[], {}, (), [one, other], (one, other), {"role": one, "content": other}, choose(self.made)]
        value = self.make_odd(one, other) if is_odd else choose(plain)
        self.made.append(self.make_message(value) if self.random.random() < 0.06 else value)
        return self.made[-1]

    def make_odd(self, one, other):
        model = Model(body=one, extra=other)
        model._private = self.make_message(None)
        config = {"configurable": CONFIG["configurable"] | {"thread_id": self.make_id(), "user": one}}
        if self.random.random() < 0.02:
            cycle = [one]
            cycle.append(self.random.choice([cycle, {"up": cycle}, Note(cycle)]))
            return cycle
        options = [Items([one]), Fields(a=one), Pair(one, other), collections.OrderedDict(b=one, a=other)]
        options += [collections.deque([one]), types.MappingProxyType({"a": one}), {1: one, "1": other}]
        options += [{Text("a"): one}, {Role.user: one}, {"configurable": one}, {"api_key": one}, config, Fields(config)]
        options += [Note(one), Slotted(one, other), Unset(one), Wide(one, field11=other, field12=one), model]
        options += [Model.model_construct(), LaterSequence(one), Lazy({"a": one}), Lazy(Note(one))]
        options += [Runtime(context={"user": one}, state=other), functools.partial(json.dumps, one)]
        return self.random.choice(options)

    def make_id(self):
        generated = str(uuid.UUID(int=self.random.getrandbits(128)))
        self.ids.append(self.random.choice([generated, generated, f"lc_run--{generated}-0", "chosen", None]))
        return self.ids[-1]

    def make_message(self, extra):
        content = self.random.choice(["Hello", ["a", {"type": "text", "text": "b", "id": self.make_id()}]])
        value = self.message_class(content=content, id=self.make_id(), extra=extra)
        # Messages are searched for down to a depth of 30.
        for _ in range(self.random.randrange(24, 32) if self.random.random() < 0.2 else 0):
            value = [value]
        return value


def ask(conversation, options):
    pass


async def find_place(conversation, options):
    return find_location().place


def attempt(compute):
    try:
        return compute()
    except Exception as error:  # noqa: BLE001  a rejection must stay the same too
        return [type(error).__name__, "" if "recursion" in str(error) else str(error)]


async def identify(arguments, ids, earlier):
    def identify_as(kind, key=None):
        identity = Definition(ask, kind, None, key).identify(arguments, {}, earlier)
        return f"{identity.hash.digest_step('', 0)} {identity.detail}"

    return {
        "step": attempt(lambda: identify_as("step")),
        "effect": attempt(lambda: identify_as("effect")),
        "key": attempt(lambda: identify_as("effect", "options")),
        "arguments": attempt(lambda: Definition(ask, "effect", None, None).digest_arguments(arguments, {})),
        "unloaded": attempt(lambda: digest(arguments, may_load=False)),
        "payload": [attempt(lambda each=each: fingerprint(arguments, each).hex()) for each in ([], ["role.content"])],
        "result": attempt(lambda: MessageIds((arguments, {})).marking(list)(ids)),
        "place": await asyncio.create_task(find_place(*arguments)),
    }


async def main(seeds):
    message_class, config = Model, None
    earlier = Conversations()
    for seed in range(seeds):
        if seed == seeds // 3:
            message_class, config = import_langchain()
        if seed == seeds // 2:
            collections.abc.Sequence.register(LaterSequence)
        if config is not None:
            config.set(None if seed % 3 else CONFIG)
        values = Values(seed, message_class)
        conversation = []
        for _ in range(2):
            conversation.append(values.make())
            print(json.dumps({"seed": seed} | await identify((conversation, values.make()), values.ids, earlier)))


if __name__ == "__main__":
    sys.setrecursionlimit(400)  # Each cycle is followed this far.
    asyncio.run(main(int(sys.argv[1])))
