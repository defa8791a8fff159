"""Prints the client's location, and then the history of each seed. It runs in this checkout and in a released one."""

from __future__ import annotations

import itertools
import json
import logging
import sys
from concurrent.futures import Future
from random import Random
from unittest import mock

import tenure._base.clock
from msgspec.structs import replace

from chaos.handlers.command import FORMS
from chaos.handlers.generator import generate
from chaos.handlers.in_memory import has_tasks

# The release's interpreter does not note these.
NEWER_KINDS = ("called", "computed", "fell_back")


def main(form: str, seeds: int) -> None:
    logging.disable()
    tenure._base.clock.now = lambda: 1.0  # Replay would take a pause of a busy machine for a handler's timer.
    print(tenure.__file__)
    # A loop keeps its running tools in a set, whose order would depend on their addresses.
    with mock.patch.object(Future, "__hash__", lambda _: 0), FORMS[form].start() as play:
        for seed, loops, hand_overs in itertools.product(range(seeds), (False, True), (False, True)):
            case = generate(Random(seed), with_loops=loops, with_hand_overs=hand_overs)
            if hasattr(case, "shares_lines"):  # The release's interpreter gives each call its own line.
                case = replace(case, shares_lines=False)
            if form == "sync" and has_tasks(case):  # Threads do not repeat their history.
                continue
            # The explanation of a hold may be reworded.
            events = [
                (each.attempt, each.kind, *each.call, "" if each.kind == "held" else each.answer)
                for each in play(case)
                if each.kind not in NEWER_KINDS
            ]
            print(json.dumps([f"--seeds {seed}{' --loops' * loops}{' --hand-overs' * hand_overs}", events]))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
