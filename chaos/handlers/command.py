"""``python -m chaos handlers``: plays one generated handler for each seed, and shrinks what it finds."""

from __future__ import annotations

import argparse
import gc
import logging
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, nullcontext
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from chaos.handlers import in_node, on_sidecar, strict_checker
from chaos.handlers.checker import Verdict, judge
from chaos.handlers.events import Event
from chaos.handlers.generator import generate
from chaos.handlers.in_memory import play_async, play_sync
from chaos.handlers.listing import format_case, format_history
from chaos.handlers.mutants import MUTANTS
from chaos.handlers.shrink import shrink
from chaos.handlers.trees import Case
from chaos.handlers.waits import disable_waits

Play = Callable[[Case], list[Event]]

HANDLERS_PER_NEEDLESS_HOLD = 1_000
SEEDS_SHOWN = 8


class Form(NamedTuple):
    start: Callable[[], AbstractContextManager[Play]]
    at_once: int = 1  # above 1 if its handlers wait in real time


FORMS = {
    "async": Form(lambda: nullcontext(play_async)),
    "sync": Form(lambda: nullcontext(play_sync), 4),
    "typescript": Form(in_node.start),
    "sidecar": Form(on_sidecar.start, 32),
}


class Variant(NamedTuple):
    """The flags of a campaign."""

    loops: bool = False
    hand_overs: bool = False
    unrecorded: bool = False
    strict: bool = False
    no_waits: bool = False

    def draw(self, seed: int) -> Case:
        case = generate(
            Random(seed), with_loops=self.loops, with_hand_overs=self.hand_overs, with_unrecorded=self.unrecorded
        )
        return replace(case, is_strict=self.strict, has_waits=not self.no_waits)

    def __str__(self) -> str:
        return "".join(f" --{name.replace('_', '-')}" for name in self._fields if getattr(self, name))


class Result(NamedTuple):
    case: Case
    events: list[Event]
    verdict: Verdict

    def __str__(self) -> str:
        return "\n".join([": ".join(self.verdict), format_case(self.case), format_history(self.events)])


def check(play: Play, case: Case) -> Result:
    events = play(case)
    return Result(case, events, (strict_checker.judge if strict_checker.applies_to(case) else judge)(case, events))


def minimize(play: Play, found: Result) -> Result:
    """Keep the history of each smaller case, because threads may not repeat it."""
    smallest = found

    def still_fails(case: Case) -> bool:
        nonlocal smallest
        result = check(play, case)
        if result.verdict == found.verdict:
            smallest = result
        return smallest is result

    shrink(found.case, still_fails)
    return smallest


def run_campaign(name: str, seeds: range, examples: int, variant: Variant) -> bool:
    """Print the verdicts of one form, and return whether it has passed."""
    by_verdict: defaultdict[Verdict, list[int]] = defaultdict(list)
    findings: dict[int, Result] = {}
    with ExitStack() as stack:
        if variant.no_waits:
            stack.enter_context(disable_waits())
        play = stack.enter_context(FORMS[name].start())
        pool = ThreadPoolExecutor(FORMS[name].at_once)
        stack.callback(pool.shutdown, cancel_futures=True)
        results = pool.map(lambda seed: check(play, variant.draw(seed)), seeds)
        for seed, result in zip(seeds, results, strict=True):
            by_verdict[result.verdict].append(seed)
            if len(seeds) == 1:
                print(result)
            if result.verdict.is_finding and len(by_verdict[result.verdict]) <= examples:
                findings[seed] = result
        print(f"{name}: {len(seeds):,} handlers")
        for verdict, found in sorted(by_verdict.items()):
            shown = "" if verdict.kind == "right" else f" (seeds {', '.join(map(str, found[:SEEDS_SHOWN]))})"
            print(f"{len(found):8,}  {verdict.kind}: {verdict.reason}{shown}", flush=True)
        for seed, result in zip(findings, pool.map(lambda each: minimize(play, each), findings.values()), strict=True):
            print(f"\npython -m chaos handlers{variant} --form {name} --seeds {seed}\n{result}", flush=True)
    holds = sum(len(found) for verdict, found in by_verdict.items() if verdict.kind == "needless hold")
    is_wrong = any(verdict.kind in ("violation", "no recovery") for verdict in by_verdict)
    return not is_wrong and holds * HANDLERS_PER_NEEDLESS_HOLD < len(seeds)


def _parse_seeds(text: str) -> range:
    first, _, last = text.partition("-")
    if not (first.isdecimal() and (last or first).isdecimal() and int(first) <= int(last or first)):
        raise argparse.ArgumentTypeError("write one seed, or a range such as 0-999")
    return range(int(first), int(last or first) + 1)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos handlers", description="Check the replay of generated handlers."
    )
    parser.add_argument("--form", nargs="+", choices=FORMS, default=["async", "sync"], help="default: async sync")
    parser.add_argument("--seeds", type=_parse_seeds, default="0-499", help="one seed or a range (default: 0-499)")
    parser.add_argument("--loops", action="store_true", help="give each handler agent loops with stateful tools")
    parser.add_argument("--hand-overs", action="store_true", help="add stop signals to the faults of each handler")
    parser.add_argument(
        "--unrecorded", action="store_true", help="add conditions, early returns and races outside steps"
    )
    parser.add_argument("--strict", action="store_true", help="use a strict agent, and accept each of its holds")
    parser.add_argument("--no-waits", action="store_true", help="let each timer of replay expire at once")
    parser.add_argument("--examples", type=int, default=1, help="how many findings of each kind to shrink (default: 1)")
    parser.add_argument("--mutant", choices=MUTANTS, help="remove one rule from the Python engine")
    options = parser.parse_args(arguments)
    with ExitStack() as stack:
        gc.freeze()  # Each full collection would scan all the imported modules.
        stack.callback(gc.unfreeze)
        logging.disable()  # The planned faults would fill the log.
        stack.callback(logging.disable, logging.NOTSET)
        if options.mutant:
            stack.enter_context(MUTANTS[options.mutant]())
        variant = Variant(*(getattr(options, name) for name in Variant._fields))
        passed = [run_campaign(name, options.seeds, options.examples, variant) for name in options.form]
    return 0 if all(passed) else 1
