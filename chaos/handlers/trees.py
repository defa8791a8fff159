"""A handler and its faults as data, which every interpreter reads as JSON.

A block passes one text, the *value*, from node to node. A *site* is a node's label followed by the items of the loops
around it, such as ``3ab``. The default of each field is its simplest choice, which shrinking relies on.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Iterable, Iterator
from typing import ClassVar, Literal

import msgspec

# "lose" and "kill_after" strike after the receiver has acted. "time_out" looks like "lose", but nothing has arrived.
Fault = Literal["", "reject", "defer", "lose", "time_out", "kill_before", "kill_after", "unstorable"]
Ending = Literal["defer", "fail", "kill"]
Mode = Literal["loop", "gather", "as_completed", "pool", "workers"]
Naming = Literal["message", "key", "prompt", "state"]
# A customer's client is an argument with plain data, an argument that only hides its customer, or ``self``.
Client = Literal["", "data", "opaque", "self"]
# A further input is an amount among the arguments, or a customer that is ``self`` or a captured variable.
Carrier = Literal["", "argument", "self", "closure"]
# The amount is in a private field, near the end of a long list, in the last digits of a float, under the name of a
# credential, or deep inside nested objects.
Shape = Literal["", "private", "list", "float", "credential", "nested"]

ITEMS = "abc"
POOL_SIZE = 2
TRIES = 2
# A raced call is fast in later attempts, because an effect that always times out would be in doubt forever.
SLOW_ATTEMPTS = 4
APPROVAL_ABOVE = 100
VALUE_MAX = 24
REFUND_PREFIX = "refund-"


class Data(msgspec.Struct, frozen=True, tag=str.lower, tag_field="kind"):
    pass


class Call(Data, frozen=True):
    label: int
    faults: tuple[Fault, ...] = ()  # one for each time that the function runs at a site
    victim: str = ""  # the faults strike only at the sites that end with this
    takes_value: bool = False


class Decorated(Call, frozen=True):
    carrier: Carrier = ""
    flips: tuple[int, ...] = ()  # the attempts at which the carrier's input changes
    tallies: bool = False  # its function adds to a total of that customer
    shape: Shape = ""  # of the carrier's input, or of an amount that needs an approval

    def input_in(self, attempt: int) -> int:
        return 1 + is_true(self, attempt) if self.carrier else 0


class Step(Decorated, frozen=True):
    """Replaces the value with an answer that no other call gets."""

    identical: bool = False  # it has no arguments
    client: Client = ""  # its key is its label, and only a new client for each call says which item it is for

    @property
    def function(self) -> str:
        if self.client:
            return "fetch_method" if self.client == "self" else "fetch"
        return "sample" if self.identical else "ask"


class Effect(Decorated, frozen=True):
    verb: Literal["pay", "mail"] = "pay"
    keyed: bool = False
    has_lookup: bool = False
    gives_value: bool = False
    reworded: bool = False  # one argument differs in every attempt, and ``varies=`` names it
    amounts: tuple[int, ...] = ()  # for each attempt, and the last one stays. A high amount needs an approval.
    denied: tuple[int, ...] = ()  # the amounts that the approver rejects
    is_method: bool = False  # the amount is an attribute of `self`

    @property
    def function(self) -> str:
        options = {"keyed": self.keyed, "lookup": self.has_lookup, "asks": self.amounts, "method": self.is_method}
        return "_".join([self.verb, *(name for name, is_set in options.items() if is_set)])

    def amount_in(self, attempt: int) -> int:
        return self.amounts[min(attempt, len(self.amounts)) - 1] if self.amounts else 0


class Refund(Data, frozen=True):
    """A call of an ``idempotent`` function. Its key does not belong to the run, and is the same in every attempt."""

    label: int
    carrier: Carrier = ""  # Without one, the amount is an argument too.
    flips: tuple[int, ...] = ()
    shape: Shape = ""

    def input_in(self, attempt: int) -> int:
        return 1 + is_true(self, attempt)


class Nested(Data, frozen=True):
    """A step or an effect whose function is a block."""

    label: int
    body: Block = ()
    is_effect: bool = False

    @property
    def function(self) -> str:
        return "outer_effect" if self.is_effect else "outer_step"


class Branch(Data, frozen=True):
    body: Block = ()
    other: Block = ()
    on_item: bool = False  # it tests for the first item, and not for an even value


class Fallback(Data, frozen=True):
    """Runs ``other`` if ``body`` raises, with the error's data as the value."""

    body: Block = ()
    other: Block = ()
    catches_all: bool = False  # also deferrals, timeouts and Tenure's own errors
    raises_again: bool = False  # ``other`` is only an alert
    is_flagged: bool = False  # the `except` block only sets a flag, and ``other`` comes after it


class Poll(Data, frozen=True):
    """The place in the handler's own block at which it meets `Case.endings`, so that calls can follow them."""


class Retry(Data, frozen=True):
    body: Block = ()
    catches_all: bool = False


class Each(Data, frozen=True):
    """Runs ``body`` for each item. With "as_completed", ``other`` then gets each result with its rank."""

    body: Block = ()
    other: Block = ()
    mode: Mode = "loop"
    count: int = 2
    collects: bool = False  # it is a batch, which catches the failures of its items and raises at its end
    defers: bool = False  # the batch raises a deferral, unless an approver has denied an item
    catches_all: bool = False
    raises_early: bool = False  # an error does not wait for the other tasks
    anonymous: bool = False  # a task finds its item in a closure, and has no arguments
    shrinks: bool = False  # the list is no step, and lacks the items whose last effect has arrived


class Unrecorded(Data, frozen=True):
    """A choice that no step records, so that a replay may make it differently."""

    label: int


class Condition(Unrecorded, frozen=True):
    body: Block = ()
    other: Block = ()
    flips: tuple[int, ...] = ()  # the attempts at which it changes. It starts as false.
    gives_value: bool = False


class Return(Unrecorded, frozen=True):
    """Skips the rest of its block while its condition is true. In the handler's own block, that is an early return."""

    flips: tuple[int, ...] = ()


class Race(Unrecorded, frozen=True):
    """Makes slow ``calls`` under a timeout. Runs ``body`` if they end in time, and otherwise ``other``."""

    calls: Block = ()
    body: Block = ()
    other: Block = ()
    pauses: bool = False  # the timeout also covers a plain sleep after the calls
    cancels: bool = False  # the timeout cancels the calls, unless they are in a thread


class Tool(Data, frozen=True):
    """A call that a model makes. The model is told its errors, unless they stop the loop."""

    call: Step | Effect | Agent
    is_decorated: bool = False
    writes_before: bool = False  # it adds its site to the loop's state, and then waits for its answer
    writes_after: bool = False  # it adds its answer to the loop's state


class Turn(Call, frozen=True):
    """A model call, whose answer goes to its parallel tools. The next value has that answer and their results."""

    function: ClassVar[str] = "model"

    tools: tuple[Tool, ...] = ()
    reads: bool = False  # the tools also get the state
    ends_loop: bool = False  # the next turn starts another loop with the same state, as in a conversation


class Agent(Data, frozen=True):
    """An agent loop. Its result has the value of its last turn, and the state unless that is its caller's."""

    function: ClassVar[str] = "outer_step"  # if it is a tool

    label: int
    turns: tuple[Turn, ...] = ()
    named_by: Naming = "message"  # the only place where the adapter sees the site
    shares_state: bool = False  # it is a sub-agent that gets its caller's state
    keeps_order: bool = False  # whoever reads its state sees the order of the changes


Node = Step | Effect | Nested | Branch | Fallback | Retry | Each | Agent | Condition | Return | Race | Poll
Block = tuple[Node, ...]


class Case(Data, frozen=True):
    body: Block = ()
    endings: tuple[Ending, ...] = ()  # one for each time that the handler is about to return
    kills: tuple[int, ...] = ()  # counts the moments before and after each write to a double
    losses: tuple[int, ...] = ()  # for each failure: 0 evicts all steps, and n drops those from the n-th
    retries_success: bool = False  # the operator retries a success with effects not done, once
    timing: int = 0  # seeds the durations of calls
    stops: tuple[int, ...] = ()  # the moments, counted as for ``kills``, at which the replica gets a stop signal
    answers_narrowly: bool = False  # the operator settles a held effect as new work, and not as a new path
    evicts_held: bool = False  # all steps are evicted while the first doubt is open
    excuses_inputs: bool = False  # the operator wants each stored outcome, although its inputs have changed
    attempts_max: int = 1  # the job retries by itself until this many have failed, and then the operator does
    shares_lines: bool = False  # a helper makes all calls from one line
    refunds: tuple[Refund, ...] = ()  # Each attempt makes these calls first.
    # The campaign chooses these, and shrinking keeps them.
    has_waits: bool = True  # see waits.py
    released_after: int = 0  # a released client makes the attempts after this one
    released_until: int = 0  # and up to this one. Today's client makes the others.


CHOSEN_BY_CAMPAIGN = ("has_waits", "released_after", "released_until")


@functools.cache
def list_defaults(kind: type[Data]) -> list[tuple[str, object]]:
    return [(each.name, each.default) for each in msgspec.structs.fields(kind) if not each.required]


def walk(nodes: Iterable[Data]) -> Iterator[Data]:
    for node in nodes:
        yield node
        if isinstance(node, Tool):
            yield from walk([node.call])
        for name in ("calls", "body", "other", "turns", "tools"):
            yield from walk(getattr(node, name, ()))


def is_true(node: Condition | Return | Decorated | Refund, attempt: int) -> bool:
    return sum(each <= attempt for each in node.flips) % 2 == 1


def checksum(text: str) -> int:
    return zlib.adler32(text.encode()) * 40_503 % 65_521


def join(values: Iterable[str]) -> str:
    """Combine values into one that is short enough for an effect's summary, which the operator reads."""
    text = "+".join(values)
    return text if len(text) <= VALUE_MAX else f"sum{checksum(text)}"
