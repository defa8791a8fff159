"""Draws a case from a source of random numbers, which is a seed or Hypothesis."""

from __future__ import annotations

import itertools
from random import Random
from typing import Any, NamedTuple, TypeVar, get_args

from msgspec.structs import replace

from chaos.handlers.trees import (
    Agent,
    Block,
    Branch,
    Carrier,
    Case,
    Client,
    Condition,
    Data,
    Decorated,
    Each,
    Effect,
    Ending,
    Fallback,
    Fault,
    Mode,
    Naming,
    Nested,
    Node,
    Poll,
    Race,
    Refund,
    Retry,
    Return,
    Shape,
    Step,
    Tool,
    Turn,
    Unrecorded,
    walk,
)

D = TypeVar("D", bound=Decorated)

DEPTH_MAX = 3
LOOPS_MAX = 2
# A case stops growing at one of these numbers of calls. Small cases find more bugs in a second.
SIZES = (2, 3, 3, 4, 4, 6, 10)
REJECTIONS: tuple[Fault, ...] = ("reject",) * 6
STEP_FAULTS: tuple[Fault, ...] = (*REJECTIONS, "defer", "defer", "time_out", "kill_after", "unstorable")
EFFECT_FAULTS: tuple[Fault, ...] = (*REJECTIONS, "defer", "defer", "lose", "time_out", "kill_before", "kill_after")
FLIPS = ((2,), (2,), (2,), (1, 2), (3,), (2, 3), (1, 3), ())
TIMEOUTS: tuple[tuple[Fault, ...], ...] = (
    ("lose",),
    ("time_out",),
    ("time_out", "lose"),
    ("time_out", "reject"),
    ("reject", "lose"),
)
AMOUNTS = ((240,), (240,), (240, 95), (240, 9000), (240, 240, 95), (95, 240))


def generate(
    random: Random,
    *,
    with_loops: bool = False,
    with_hand_overs: bool = False,
    with_unrecorded: bool = False,
    with_caught: bool = False,
    with_inputs: bool = False,
) -> Case:
    parts = {
        _InputsGenerator: with_inputs,
        _UnrecordedGenerator: with_unrecorded,
        _AgentGenerator: with_loops,
        _CaughtGenerator: with_caught,
    }
    combined = type("Generator", (*(part for part, is_wanted in parts.items() if is_wanted), _Generator), {})
    case = follow_rules(combined(random).draw_case())
    # The stops are drawn last, so that a seed has the same tree with and without them.
    gaps = [random.randint(1, 16) for _ in range(random.randint(1, 4))] if with_hand_overs else []
    return replace(case, stops=tuple(itertools.accumulate(gaps)), shares_lines=case.timing % 2 == 1)


class _Position(NamedTuple):
    depth: int = 0
    loops: int = 0
    copies: int = 1
    is_caught: bool = False


class _Generator:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._next_label = itertools.count(1).__next__
        self._calls = 0
        self._size = random.choice(SIZES)
        # Each case has its own mix, because some bugs show only if all effects have keys, or all steps are identical.
        self._keyed = random.choice((0, 50, 100))
        self._identical = random.choice((0, 40, 80))
        self._approvals = random.choice((0, 0, 0, 40))
        self._changes = random.choice((0, 0, 0, 50))

    def _chance(self, percent: int) -> bool:
        return self._random.randrange(100) >= 100 - percent

    def draw_case(self) -> Case:
        random = self._random
        body = self._draw_block(_Position())
        if self._chance(50):
            body = (*body, *self._draw_effects(_Position()))
        ending_count = random.choice((0, 0, 1, 1, 1, 2))
        endings = tuple(random.choice(get_args(Ending)) for _ in range(ending_count))
        kill_count = random.choice((0, 0, 1, 2))
        kills = tuple(random.randint(1, 40) for _ in range(kill_count))
        loss_count = random.choice((0, 0, 0, 0, 1, 2))
        losses = tuple(random.choice((0, 0, 1, 2, 3)) for _ in range(loss_count))
        return Case(
            body=body,
            endings=endings,
            kills=kills,
            losses=losses,
            retries_success=self._chance(15),
            timing=random.randrange(100),
        )

    def _draw_block(self, at: _Position, at_least: int = 1) -> Block:
        nodes: list[Node] = []
        for _ in range(self._random.randint(at_least, at_least + 2)):
            has_capacity = self._calls < self._size
            if has_capacity and at.depth < DEPTH_MAX and self._chance(25 if at.depth else 75):
                nodes.append(self._draw_compound(at._replace(depth=at.depth + 1)))
            elif has_capacity or not nodes or self._chance(30):
                nodes += self._draw_effects(at) if self._chance(65 if nodes else 35) else [self._draw_step(at)]
        return tuple(nodes)

    def _draw_compound(self, at: _Position) -> Node:
        kind = self._random.choice((Fallback, Fallback, Fallback, Branch, Retry, Nested, Each, Each, Each, Each))
        caught = at._replace(is_caught=True)
        if kind is Each and at.loops < LOOPS_MAX and 2 * at.copies <= self._size:
            return self._draw_each(at)
        if kind is Branch:
            return Branch(self._draw_block(at), self._draw_block(at, 0), on_item=at.loops > 0 and self._chance(50))
        if kind is Retry:
            return Retry(self._draw_block(caught), catches_all=self._chance(40))
        if kind is Nested:
            return Nested(self._next_label(), self._draw_block(at), is_effect=self._chance(30))
        return Fallback(self._draw_block(caught), self._draw_block(at, 0), catches_all=self._chance(40))

    def _draw_each(self, at: _Position) -> Each:
        mode = self._random.choice(("loop", "loop", "gather", "as_completed", *get_args(Mode)))
        count = 3 if mode in ("pool", "workers") or self._chance(25) else 2
        collects = self._chance(30)
        inside = _Position(at.depth, at.loops + 1, at.copies * count, at.is_caught or collects)
        body: Block = ()
        if self._chance(self._identical // 2):  # Tasks then reach an identical step in another order in each attempt.
            body = tuple(replace(self._draw_step(inside), identical=each) for each in (False, True))
        body += self._draw_effects(inside) if body and self._chance(60) else self._draw_block(inside)
        other = self._draw_effects(inside) if mode == "as_completed" else ()
        return Each(
            body=(*body, *self._draw_effects(inside)) if not other and isinstance(body[-1], Step) else body,
            other=other,
            mode=mode,
            count=count,
            collects=collects,
            catches_all=self._chance(40),
            raises_early=self._chance(50),
            anonymous=self._chance(25),
            shrinks=self._chance(self._changes),
        )

    def _draw_faults(self, at: _Position, choices: tuple[Fault, ...]) -> tuple[Fault, ...]:
        if not self._chance(45 if at.is_caught else 20):
            return ()
        return tuple(self._random.choice(choices) for _ in range(self._random.choice((1, 1, 1, 2))))

    def _draw_victim(self, at: _Position) -> str:
        return self._random.choice(("a", "a", "b", "b", "" if at.loops == 1 else "ab")) if at.loops else ""

    def _draw_step(self, at: _Position) -> Step:
        self._calls += at.copies
        return Step(
            label=self._next_label(),
            faults=self._draw_faults(at, STEP_FAULTS),
            victim=self._draw_victim(at),
            takes_value=self._chance(50),
            identical=self._chance(self._identical),
        )

    def _draw_effects(self, at: _Position) -> Block:
        """Return one effect, or two functions with equal arguments."""
        self._calls += at.copies
        asks = self._chance(self._approvals)
        effect = Effect(
            label=self._next_label(),
            faults=self._draw_faults(at, EFFECT_FAULTS),
            victim=self._draw_victim(at),
            takes_value=self._chance(75),
            keyed=self._chance(self._keyed),
            has_lookup=self._chance(15),
            gives_value=self._chance(20),
            reworded=self._chance(self._changes),
            amounts=self._random.choice(AMOUNTS) if asks else (),
            denied=self._random.choice(((), (), (240,), (95, 240, 9000))) if asks else (),
            is_method=asks and self._chance(30),
        )
        if not self._chance(30 if asks else 8):
            return (effect,)
        self._calls += at.copies
        return effect, replace(effect, verb="mail", faults=self._draw_faults(at, EFFECT_FAULTS))


class _AgentGenerator(_Generator):
    """Adds agent loops. They have their own generator, so that each seed without them keeps its tree."""

    def draw_case(self) -> Case:
        case = super().draw_case()
        while not any(isinstance(each, Agent) for each in walk(case.body)):
            self._calls = 0
            case = super().draw_case()
        return replace(case, body=(self._draw_mailing(),)) if self._chance(8) else case

    def _draw_mailing(self) -> Each:
        """Return a shrinking list whose loops differ only in their prompts, which chance alone rarely builds."""
        inside = _Position(depth=1, loops=1, copies=2)
        agent = replace(self._draw_agent(inside), named_by="prompt")
        return replace(self._draw_each(_Position()), body=(agent, *self._draw_effects(inside)), shrinks=True)

    def _draw_block(self, at: _Position, at_least: int = 1) -> Block:
        if self._calls >= self._size or not self._chance(50 if at.depth else 35):
            return super()._draw_block(at, at_least)
        return self._draw_agent(at), *self._draw_effects(at)

    def _draw_each(self, at: _Position) -> Each:
        return replace(super()._draw_each(at), shrinks=self._chance(35))

    def _draw_agent(self, at: _Position, *, is_inner: bool = False) -> Agent:
        turns = self._random.choice((1, 1, 2) if is_inner or at.loops else (1, 2, 2, 3))
        return Agent(
            label=self._next_label(),
            turns=tuple(self._draw_turn(at, may_delegate=not is_inner) for _ in range(turns)),
            named_by=self._random.choice(("prompt", *get_args(Naming))),
            shares_state=is_inner and self._chance(60),
            keeps_order=self._chance(40),
        )

    def _draw_turn(self, at: _Position, *, may_delegate: bool) -> Turn:
        self._calls += at.copies
        tools = self._random.choice((0, 1, 1, 2) if at.loops or not may_delegate else (0, 1, 1, 2, 2, 3))
        return Turn(
            label=self._next_label(),
            faults=self._draw_faults(at, STEP_FAULTS),
            victim=self._draw_victim(at),
            takes_value=True,
            tools=tuple(self._draw_tool(at, may_delegate=may_delegate) for _ in range(tools)),
            reads=self._chance(40),
            ends_loop=self._chance(15),
        )

    def _draw_tool(self, at: _Position, *, may_delegate: bool) -> Tool:
        if may_delegate and self._chance(15):
            call: Node = self._draw_agent(at, is_inner=True)
        else:
            call = self._draw_effects(at)[0] if self._chance(50) else self._draw_step(at)
        assert isinstance(call, Step | Effect | Agent)
        return Tool(call, is_decorated=self._chance(55), writes_before=self._chance(30), writes_after=self._chance(65))


class _UnrecordedGenerator(_Generator):
    """Adds conditions, early returns and races that no step records."""

    def draw_case(self) -> Case:
        case = super().draw_case()
        while not any(isinstance(each, Unrecorded) for each in walk(case.body)):
            self._calls = 0
            case = super().draw_case()
        endings = case.endings or (self._random.choice(get_args(Ending)),)
        return replace(case, endings=endings, answers_narrowly=self._chance(30))

    def _draw_block(self, at: _Position, at_least: int = 1) -> Block:
        block = super()._draw_block(at, at_least)
        if not block or not self._chance(8 if at.depth else 15):
            return block
        place = self._random.randrange(len(block))
        return *block[:place], Return(self._next_label(), self._random.choice(FLIPS)), *block[place:]

    def _draw_compound(self, at: _Position) -> Node:
        if not self._chance(70 if at.depth > 1 else 35):
            return super()._draw_compound(at)
        label = self._next_label()
        if self._chance(50):
            return Condition(label, *self._draw_sides(at), self._random.choice(FLIPS), gives_value=self._chance(30))
        count = self._random.choice((0, 1, 1, 1, 2))
        calls = tuple(self._draw_effects(at)[0] if self._chance(20) else self._draw_step(at) for _ in range(count))
        return Race(label, calls, *self._draw_sides(at), pauses=not calls or self._chance(30), cancels=self._chance(50))

    def _draw_sides(self, at: _Position) -> tuple[Block, Block]:
        if self._chance(60):
            return self._draw_block(at, 0), (*self._draw_block(at, 0), *self._draw_effects(at))
        effect = self._draw_effects(at)[0]  # Two functions with one key, as in `ship(7)` or `refund(7)`.
        return (effect,), (replace(effect, verb="mail", faults=self._draw_faults(at, EFFECT_FAULTS)),)


class _CaughtGenerator(_Generator):
    """Adds polling, alerts and keyed steps, and the ways to catch an error that chance alone rarely builds."""

    def draw_case(self) -> Case:
        case = super().draw_case()
        if self._chance(60):
            ending: Ending = "defer" if self._chance(75) else "fail"
            case = replace(case, endings=(ending,) * self._random.randint(2, 4) + case.endings[:1])
        place = self._random.randint(1, len(case.body))
        return replace(
            case, body=(*case.body[:place], Poll(), *case.body[place:]), attempts_max=self._random.choice((1, 4))
        )

    def _draw_block(self, at: _Position, at_least: int = 1) -> Block:
        if self._calls >= self._size or at.depth >= DEPTH_MAX or not self._chance(35 if at.depth else 70):
            return super()._draw_block(at, at_least)
        shapes = [self._draw_payment, self._draw_second_sample, self._draw_catching_step]
        if at.loops < LOOPS_MAX:
            shapes += [self._draw_customers, self._draw_alerting_batch]
        block = self._random.choice(shapes)(at._replace(depth=at.depth + 1))
        return (*block, *self._draw_effects(at)) if self._chance(70) else block

    def _draw_step(self, at: _Position) -> Step:
        step = super()._draw_step(at)
        return replace(step, client=self._draw_client()) if self._chance(15) else step

    def _draw_client(self) -> Client:
        client: Client = self._random.choice(get_args(Client)[1:])
        return client

    def _draw_failing(self, at: _Position, faults: tuple[Fault, ...] = ("reject",)) -> Step | Effect:
        is_effect = "lose" in faults or self._chance(65)
        call = self._draw_effects(at)[0] if is_effect else self._draw_step(at)
        assert isinstance(call, Step | Effect)
        return replace(call, faults=(self._random.choice(faults), *call.faults))

    def _draw_payment(self, at: _Position) -> Block:
        other = self._draw_effects(at) if self._chance(60) else self._draw_block(at, 0)
        return (Fallback((self._draw_failing(at),), other, catches_all=self._chance(40)),)

    def _draw_second_sample(self, at: _Position) -> Block:
        """Return a fallback and later code that call the same step."""
        first, second = (replace(self._draw_step(at), identical=True, client="") for _ in range(2))
        other = (first, *self._draw_effects(at)) if self._chance(50) else (first,)
        return Fallback((self._draw_failing(at),), other), second

    def _draw_catching_step(self, at: _Position) -> Block:
        call = self._draw_failing(at, ("lose", "lose", "time_out", "reject"))
        other = self._draw_block(at) if self._chance(30) else ()
        catcher = Fallback((call,), other, catches_all=True) if self._chance(85) else Retry((call,), catches_all=True)
        step = Nested(self._next_label(), (catcher,))
        return (Nested(self._next_label(), (step,)) if self._chance(20) else step,)

    def _draw_customers(self, at: _Position) -> Block:
        inside = _Position(at.depth, at.loops + 1, at.copies * 2, is_caught=True)
        step = self._draw_step(inside)
        fetch = replace(step, client=self._draw_client(), faults=("reject", *step.faults))
        body: Block = (self._random.choice((fetch, fetch, Retry((fetch,)), Fallback((fetch,)))),)
        return (self._draw_batch((*body, *self._draw_effects(inside)) if self._chance(40) else body),)

    def _draw_alerting_batch(self, at: _Position) -> Block:
        inside = _Position(at.depth, at.loops + 1, at.copies * 2, is_caught=True)
        alerting = Fallback((self._draw_failing(inside),), self._draw_effects(inside), raises_again=True)
        return (self._draw_batch((alerting,)),)

    def _draw_batch(self, body: Block) -> Each:
        return Each(
            body,
            mode="loop" if self._chance(60) else self._random.choice(get_args(Mode)),
            count=self._random.choice((2, 2, 3)),
            collects=self._chance(80),
            defers=self._chance(40),
            catches_all=self._chance(40),
            anonymous=self._chance(25),
        )


class _InputsGenerator(_Generator):
    """Adds changing inputs, idempotent calls, totals outside results, caught timeouts and flagged fallbacks."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        # The first hold may end a case, so some have only one kind of cause.
        self._flips = random.choice((0, 25, 60))
        self._tallies = random.choice((0, 0, 0, 40))
        self._timeouts = random.choice((0, 20, 50))

    def draw_case(self) -> Case:
        case = super().draw_case()
        endings = case.endings or (self._random.choice(get_args(Ending)),)
        case = replace(case, endings=endings, excuses_inputs=self._chance(30), evicts_held=self._chance(10))
        if case.evicts_held and self._chance(30):
            case = replace(case, body=(self._draw_billing(), *case.body))
        if self._chance(10):
            case = replace(case, body=(*case.body, self._draw_changed_approval()))
        refunds = tuple(self._draw_refund() for _ in range(self._random.choice((0, 0, 0, 0, 1, 2))))
        return replace(case, body=self._add_shapes(case.body), refunds=refunds)

    def _draw_changed_approval(self) -> Effect:
        """Return an effect whose amount may change while the approver decides, which chance alone rarely builds."""
        return Effect(self._next_label(), amounts=self._random.choice(AMOUNTS[1:]), is_method=self._chance(70))

    def _draw_refund(self) -> Refund:
        carrier = self._random.choice(get_args(Carrier)[1:])
        return Refund(self._next_label(), carrier, self._random.choice(FLIPS), self._random.choice(get_args(Shape)))

    def _add_shapes(self, part: Any) -> Any:
        if isinstance(part, tuple):
            return tuple(map(self._add_shapes, part))
        if isinstance(part, Decorated):
            return replace(part, shape=self._random.choice(get_args(Shape)))
        if isinstance(part, Data):
            return replace(part, **{name: self._add_shapes(getattr(part, name)) for name in part.__struct_fields__})
        return part

    def _draw_billing(self) -> Nested:
        """Return an effect that is in doubt after a fallback inside it, which chance alone rarely builds."""
        charge = Effect(self._next_label(), faults=("reject",), keyed=self._chance(50))
        fallback = Fallback((charge,), self._draw_effects(_Position()))
        return Nested(self._next_label(), (fallback, Step(self._next_label(), faults=("time_out",))), is_effect=True)

    def _draw_block(self, at: _Position, at_least: int = 1) -> Block:
        if self._calls >= self._size or not self._chance(self._timeouts):
            return super()._draw_block(at, at_least)
        first = self._draw_effects(at._replace(is_caught=True))[0]
        assert isinstance(first, Effect)
        faults = self._random.choice(TIMEOUTS)
        # A batch only logs the error. A fallback has the key of the first choice, or another one.
        other = self._random.choice(((), (replace(first, verb="mail", faults=()),), self._draw_effects(at)))
        first = replace(first, faults=faults, has_lookup=self._chance(70))
        fallback = Fallback((first,), other, catches_all=True, is_flagged=self._chance(50))
        return fallback, *super()._draw_block(at, 0)

    def _draw_compound(self, at: _Position) -> Node:
        node = super()._draw_compound(at)
        return replace(node, is_flagged=self._chance(40)) if isinstance(node, Fallback) else node

    def _draw_step(self, at: _Position) -> Step:
        return self._add_input(super()._draw_step(at))

    def _draw_effects(self, at: _Position) -> Block:
        return tuple(self._add_input(each) for each in super()._draw_effects(at) if isinstance(each, Effect))

    def _add_input(self, call: D) -> D:
        if not self._chance(60):
            return call
        flips = self._random.choice(FLIPS) if self._chance(self._flips) else ()
        carrier = self._random.choice(get_args(Carrier)[1:])
        return replace(call, carrier=carrier, flips=flips, tallies=self._chance(self._tallies))


def follow_rules(case: Case) -> Case:
    """Correct the choices that break a documented rule for handlers, so that each finding is Tenure's fault."""
    return replace(case, body=tuple(_correct(node, ()) for node in case.body))


def _always_calls(block: Block) -> bool:
    def calls(node: Node) -> bool:
        if isinstance(node, Step | Effect | Nested):
            return True
        if isinstance(node, Agent):
            return bool(node.turns)
        if isinstance(node, Return | Poll):
            return False
        if isinstance(node, Branch | Condition | Race):
            return _always_calls(node.body) and _always_calls(node.other)
        return _always_calls(node.body) and not (isinstance(node, Each) and node.shrinks)

    return any(map(calls, itertools.takewhile(lambda each: not isinstance(each, Return), block)))


def _correct(node: Node, around: tuple[Node, ...]) -> Node:
    is_repeated = any(isinstance(each, Retry) for each in around)
    needs_key = any(isinstance(each, Each) and each.shrinks for each in around)
    if isinstance(node, Step | Effect):
        node = _correct_input(node)
    match node:
        case Step() if node.client:
            return replace(node, takes_value=False, identical=False)
        case Step():
            return replace(node, takes_value=node.takes_value and not node.identical)
        case Effect():
            keyed = node.keyed or needs_key or node.reworded or node.is_method or len(node.amounts) > 1
            # One attempt must not use a key with two values, and no approval lasts if each attempt rewords the call.
            takes_value = node.takes_value and not (keyed and is_repeated)
            return replace(node, keyed=keyed, takes_value=takes_value, reworded=node.reworded and not node.amounts)
        case Agent():
            return _correct_agent(replace(node, shares_state=False), is_repeated=is_repeated, needs_key=needs_key)
        case Fallback():
            node = replace(node, is_flagged=node.is_flagged and not node.raises_again)
        case Nested():
            node = replace(node, is_effect=node.is_effect and not needs_key)
        case Race() if is_repeated:  # A second try could take the other side within one attempt.
            node = Condition(node.label, (*node.calls, *node.body), node.other, flips=(2,))
        case Each():
            is_ranked = node.mode == "as_completed"
            ends_with_effect = bool(node.body) and isinstance(node.body[-1], Effect)
            # Tasks must not outlive the call or the try that has started them.
            must_wait = is_repeated or needs_key or any(isinstance(each, Nested) for each in around)
            may_shrink = ends_with_effect and not (is_ranked or is_repeated)
            node = replace(
                node,
                # Only chance decides the rank of a task that makes no call.
                other=node.other if is_ranked and _always_calls(node.body) else (),
                shrinks=node.shrinks and may_shrink,
                raises_early=node.raises_early and not must_wait,
            )
    blocks = {name: getattr(node, name) for name in ("calls", "body", "other") if hasattr(node, name)}
    inside = (*around, node)
    return replace(node, **{name: tuple(_correct(each, inside) for each in block) for name, block in blocks.items()})


def _correct_input(node: Step | Effect) -> Step | Effect:
    if isinstance(node, Step):
        is_taken = node.client or (node.identical and node.carrier == "argument")
    else:
        is_taken = bool(node.amounts)
    if is_taken or not node.carrier:
        has_amounts = isinstance(node, Effect) and node.amounts
        return replace(node, carrier="", flips=(), tallies=False, shape=node.shape if has_amounts else "")
    node = replace(node, tallies=node.tallies and node.carrier != "argument" and node.function != "sample")
    if isinstance(node, Step):
        return node
    # Nothing records the change of a function that was cut short, so a lookup has to make it.
    return replace(node, keyed=node.keyed or node.carrier == "argument", has_lookup=node.has_lookup or node.tallies)


def _correct_agent(node: Agent, *, is_repeated: bool, needs_key: bool) -> Agent:
    def correct_tool(tool: Tool) -> Tool:
        call = tool.call
        if isinstance(call, Agent):
            return replace(tool, call=_correct_agent(call, is_repeated=is_repeated, needs_key=needs_key))
        # A loop that runs again gets other answers, and one attempt must not use a key with two values.
        if isinstance(call, Step) or (needs_key and is_repeated):
            faults = tuple(each for each in call.faults if each in STEP_FAULTS)
            step = Step(call.label, faults, call.victim, takes_value=True)
            if tool.is_decorated:
                step = replace(step, carrier=call.carrier, flips=call.flips, shape=call.shape)
            return replace(tool, call=step)
        is_decorated = tool.is_decorated or needs_key
        if is_repeated or not is_decorated:
            call = Effect(call.label, call.faults, call.victim)
        call = replace(call, takes_value=True, gives_value=True, keyed=call.keyed or needs_key, tallies=False)
        return replace(tool, call=_correct(call, ()), is_decorated=is_decorated)

    def correct_turn(turn: Turn) -> Turn:
        # Timing decides what a sub-agent would read while its caller's other tools write.
        reads = turn.reads and not node.shares_state
        return replace(turn, takes_value=True, reads=reads, tools=tuple(map(correct_tool, turn.tools)))

    return replace(node, turns=tuple(map(correct_turn, node.turns)))
