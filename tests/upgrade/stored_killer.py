"""``tenure`` that kills itself when, as the leader, it has got FIRST_RAISE to a given stage.

Run as a file, with the stage and the arguments of ``tenure``. The stages are:

* "appended": the entry is on this node's disk, and was sent to nobody.
* "committed": a majority has the entry, and no node has applied it.
"""

import os
import signal
import sys

from sidecar.cli import entry
from sidecar.consensus.node import Node
from sidecar.consensus.transport import TcpPeerTransport
from sidecar.core.machine import Machine
from sidecar.proposer.batches import ItemDecoder
from sidecar.proposer.proposer import FIRST_RAISE, Proposer

DECODER = ItemDecoder(Machine().commands)


def die(*_: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def die_when_appended() -> None:
    next_entry = Proposer.next_entry

    def next_entry_and_prepare(self):
        payload = next_entry(self)
        if payload is not None and DECODER.decode_batch(payload).items[0].request.command == FIRST_RAISE:
            TcpPeerTransport.send = lambda *_: True  # A leader sends its entries before it syncs them.
            Node.end_cycle = die  # This follows the sync.
        return payload

    Proposer.next_entry = next_entry_and_prepare


def die_when_committed() -> None:
    apply = Machine.apply

    def apply_or_die(self, stamp, request):
        if request.command == FIRST_RAISE:
            die()
        return apply(self, stamp, request)

    Machine.apply = apply_or_die


if __name__ == "__main__":
    {"appended": die_when_appended, "committed": die_when_committed}[sys.argv.pop(1)]()
    entry()
