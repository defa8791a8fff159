"""``python -m chaos handlers``: plays one generated handler for each seed, and shrinks what it finds."""

from __future__ import annotations

import argparse
import functools
import gc
import logging
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from chaos.handlers import comparison, in_memory, in_node, on_sidecar
from chaos.handlers.checker import Verdict
from chaos.handlers.events import Event
from chaos.handlers.generator import generate
from chaos.handlers.hold_checker import judge
from chaos.handlers.listing import format_case, format_history
from chaos.handlers.mutants import MUTANTS
from chaos.handlers.shrink import shrink
from chaos.handlers.trees import Case
from chaos.handlers.waits import disable_waits
from scripts.releases import LATEST

Play = Callable[[Case], list[Event]]

SEEDS_SHOWN = 8


class Form(NamedTuple):
    start: Callable[..., AbstractContextManager[Play]]  # takes the release for `Case.released_until`, if any
    at_once: int = 1  # above 1 if its handlers wait in real time


FORMS = {
    "async": Form(functools.partial(in_memory.start, is_sync=False)),
    "sync": Form(functools.partial(in_memory.start, is_sync=True), 4),
    "typescript": Form(in_node.start),
    "sidecar": Form(on_sidecar.start, 32),
}


class Variant(NamedTuple):
    """The flags of a campaign."""

    loops: bool = False
    hand_overs: bool = False
    unrecorded: bool = False
    caught: bool = False
    inputs: bool = False
    no_waits: bool = False

    def draw(self, seed: int) -> Case:
        case = generate(
            Random(seed),
            with_loops=self.loops,
            with_hand_overs=self.hand_overs,
            with_unrecorded=self.unrecorded,
            with_caught=self.caught,
            with_inputs=self.inputs,
        )
        return replace(case, has_waits=not self.no_waits)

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
    return Result(case, events, judge(case, events))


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


def run_campaign(name: str, client: str, seeds: range, examples: int, variant: Variant) -> comparison.Outcome:
    """Print and return the verdicts of one form on one of `comparison.CLIENTS`."""

    def check_seed(seed: int) -> Result:
        return check(play, comparison.assign_attempts(variant.draw(seed), client, seed))

    outcome = comparison.Outcome()
    flag = "" if client == "current" else f" --client {client}"
    by_verdict: defaultdict[Verdict, list[int]] = defaultdict(list)
    findings: dict[int, Result] = {}
    with ExitStack() as stack:
        if variant.no_waits:
            stack.enter_context(disable_waits())
        play = stack.enter_context(FORMS[name].start(None if client == "current" else LATEST))
        pool = ThreadPoolExecutor(FORMS[name].at_once)
        stack.callback(pool.shutdown, cancel_futures=True)
        results = pool.map(check_seed, seeds)
        for seed, result in zip(seeds, results, strict=True):
            by_verdict[result.verdict].append(seed)
            outcome.add(seed, *result)
            if len(seeds) == 1:
                print(result)
            if result.verdict.is_finding and len(by_verdict[result.verdict]) <= examples:
                findings[seed] = result
        print(f"{name}{flag}: {len(seeds):,} handlers")
        for verdict, found in sorted(by_verdict.items()):
            shown = "" if verdict.kind == "right" else f" (seeds {', '.join(map(str, found[:SEEDS_SHOWN]))})"
            print(f"{len(found):8,}  {verdict.kind}: {verdict.reason}{shown}", flush=True)
        for seed, result in zip(findings, pool.map(lambda each: minimize(play, each), findings.values()), strict=True):
            print(f"\npython -m chaos handlers{variant}{flag} --form {name} --seeds {seed}\n{result}", flush=True)
    return outcome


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
    parser.add_argument("--caught", action="store_true", help="add polling, alerts, keyed steps and steps that catch")
    parser.add_argument(
        "--inputs", action="store_true", help="add changing inputs, idempotent calls, totals and caught timeouts"
    )
    parser.add_argument(
        "--client",
        nargs="+",
        choices=comparison.CLIENTS,
        default=["current"],
        help=f"'released' is {LATEST}. 'upgraded' changes from it to 'current' (the default) midway, "
        "and 'downgraded' changes the other way",
    )
    parser.add_argument("--no-waits", action="store_true", help="let each timer of replay expire at once")
    parser.add_argument("--allow-holds", action="store_true", help="print needless holds, but do not fail for them")
    parser.add_argument("--examples", type=int, default=1, help="how many findings of each kind to shrink (default: 1)")
    parser.add_argument("--mutant", choices=MUTANTS, help="remove one rule from the Python engine")
    options = parser.parse_args(arguments)
    if options.client != ["current"] and (options.mutant or options.no_waits):
        parser.error("--mutant and --no-waits patch only the current client: leave out --client")
    with ExitStack() as stack:
        gc.freeze()  # Each full collection would scan all the imported modules.
        stack.callback(gc.unfreeze)
        logging.disable()  # The planned faults would fill the log.
        stack.callback(logging.disable, logging.NOTSET)
        if options.mutant:
            stack.enter_context(MUTANTS[options.mutant]())
        variant = Variant(*(getattr(options, name) for name in Variant._fields))
        outcomes = {
            (name, client): run_campaign(name, client, options.seeds, options.examples, variant)
            for name in options.form
            for client in options.client
        }
    if len(options.client) > 1:
        print(f"\n{comparison.format_table(outcomes)}")
    return (
        0
        if all(each.has_passed(client, allows_holds=options.allow_holds) for (_, client), each in outcomes.items())
        else 1
    )
