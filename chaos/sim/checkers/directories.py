"""Checks that a node on the wrong data directory loses its vote, and that no other node does.

A *promise* is a vote, an acknowledgement, a campaign or a leader's ``Append``. A directory is *intact* if it holds all
promises of its node, or was admitted after those that it lacks. A *witness* has heard from a promising start that
the directory does not know, or still leads the term in which it received an acknowledgement that the directory lacks.

The checker ignores the product's own records of starts, and the messages that carry them. It attaches the truth to each
frame instead, and counts a frame as known once the cycle that handled it is durable.

No protocol can detect a copy that has met no witness. Once such a copy has broken a promise, a violation of another
guarantee ends the run without failing it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from chaos.sim.world.disk import SimLogStore
from chaos.sim.world.images import LogImage
from chaos.sim.world.raft_invariants import Watched
from chaos.sim.world.world import Host, World
from sidecar.consensus.messages import (
    Append,
    Appended,
    Broadcast,
    SnapshotChunk,
    SnapshotReceived,
    Vote,
    VoteRequest,
    VotingStatus,
    decode,
)
from sidecar.consensus.ports import NOT_A_VOTER_YET

_NOTHING = (0, 0)


class Evidence(NamedTuple):
    """A node's promises, as far as one peer knows them."""

    start: int = 0
    acknowledged: tuple[int, int] = _NOTHING  # the leader's term, and an index


@dataclass
class Labelled:
    """A frame, with what it proves."""

    frame: bytes
    of_receiver: Evidence
    of_sender: Evidence = field(default_factory=Evidence)


class DirectoryChecker:
    """Watches one process. It follows promises only in runs with wrong disks, because all others keep them."""

    def __init__(self, host: Host, store: SimLogStore, node: Watched) -> None:
        self._host = host
        self._world = host.world
        self._store = store
        self._node = node
        self._memory = host.disk.volume.memory
        self._memory.counts[host.life] = 0
        self._was_voter = _is_voter(store.image)
        self._vote = (store.term, store.vote)
        self._last_promise: object = None
        self._acknowledged: dict[str, tuple[int, int]] = {}
        self._to_tell: dict[str, Evidence] = {}  # what the first frame of each new connection will prove
        self._sent: list[Labelled] = []  # by the current cycle after its sync, to peers that it has heard
        self._arrived: list[tuple[str, Labelled]] = []
        self._handled: list[tuple[str, Labelled]] = []  # by the current cycle
        self._heard: dict[str, bool] = {}  # peers that have sent a frame on their connection; True once it is handled
        self._witnesses: list[str] = []  # that the current cycle has heard
        if not self._memory.is_intact() and self._world.raft.find_voters(node, node.now.last_index) == (host.name,):
            self._excuse("is the only voter")

    # ---- connections

    def on_connected(self, peer: str) -> None:
        self._heard.pop(peer, None)
        term, index = self._acknowledged.get(peer, _NOTHING)
        still_leads = self._node.now.leads and self._node.now.term == term
        self._to_tell[peer] = Evidence(self._memory.witnessed.get(peer, 0), (term, index) if still_leads else _NOTHING)

    def on_rejected(self, peer: str) -> None:
        """Check a rejection in the handshake."""
        if self._memory.is_intact():
            self._world.checkers.violation("intact-condemned", self._host.name, f"{peer} rejects its intact directory")

    def on_receive(self, peer: str, item: object) -> bytes:
        """Return the frame in an item that ``on_send`` has returned."""
        if isinstance(item, bytes):
            return item
        assert isinstance(item, Labelled)
        self._heard.setdefault(peer, False)
        self._arrived.append((peer, item))
        return item.frame

    def on_send(self, peer: str, frame: bytes) -> bytes | Labelled:
        """Check a frame, and return the item that the network should carry."""
        if not self._world.shape.wrong_disks:
            return frame
        envelope = decode(frame, len(frame))
        body = envelope.body
        acknowledges = isinstance(body, Appended) and body.standing is VotingStatus.VOTER
        transfers = isinstance(body, SnapshotChunk | SnapshotReceived) and self._was_voter
        if acknowledges or transfers or isinstance(body, Vote | VoteRequest | Append):
            if witness := self._find_witness():
                text = f"sends {type(body).__name__} to {peer}, although {witness} knew that its directory is a copy"
                self._world.checkers.violation("copy-takes-part", self._host.name, text)
            elif envelope.term < self._memory.promises.term and not self._memory.is_intact():
                self._excuse("returns to an earlier term")
            self._record_promise()
        item = Labelled(frame, self._to_tell.pop(peer, Evidence()))
        if self._heard.get(peer) and not self._store.in_doubt and not isinstance(body, Broadcast):
            self._sent.append(item)
        if isinstance(body, Appended) and acknowledges and body.accepted:
            item.of_sender = Evidence(acknowledged=(envelope.term, body.match))
        return item

    def _find_witness(self) -> str:
        return self._memory.exposed_by or next(iter(self._witnesses), "")

    def _record_promise(self) -> None:
        durable = self._host.disk.volume.durable
        promises = self._memory.promises
        promise = (durable.term, durable.vote, _last_entry(durable))
        if promise != self._last_promise:
            self._last_promise = promise
            self._memory.add_promise(self._host.life)
            promises.term = max(promises.term, durable.term)
            promises.last_entry = max(promises.last_entry, _last_entry(durable))

    # ---- cycles

    def before_step(self) -> None:
        if self._arrived:
            self._handled, self._arrived = self._arrived, []
            self._heard = dict.fromkeys(self._heard, True)
            self._witnesses = [peer for peer, item in self._handled if self._lacks(item.of_receiver)]

    def _lacks(self, evidence: Evidence) -> bool:
        if not self._was_voter:
            return False
        lacks_start = evidence.start > 0 and evidence.start not in self._memory.counts
        return lacks_start or (self._store.term, self._store.index_at(-1)) < evidence.acknowledged

    def after_step(self) -> None:
        image = self._store.image
        memory = self._memory
        is_voter = _is_voter(image)
        if self._was_voter and not is_voter:
            self._world.note(self._host.name, "marks its directory as an older copy")
            self._world.reach("a copy gives up its vote")
            self._last_promise = None
            if memory.is_intact():
                self._world.checkers.violation("intact-condemned", self._host.name, "marks its intact directory")
        elif not self._was_voter and image.amnesiac_term is None and not memory.is_intact():
            founders = list(self._world.volumes.values())[: self._world.shape.founders or None]
            if all(volume.lost for volume in founders):
                self._excuse("bootstraps again")
        self._was_voter = is_voter

        vote = (image.term, image.vote)
        if vote != self._vote and image.vote and not memory.is_intact() and not self._find_witness():
            has_forgotten = image.term <= memory.promises.term or _last_entry(image) < memory.promises.last_entry
            if has_forgotten and is_voter:
                self._excuse("votes")
        self._vote = vote

    def after_cycle(self) -> None:
        """Record what the node has learned in a cycle that is now durable, and has sent its frames."""
        if self._last_promise is not None:
            for item in self._sent:
                item.of_sender = item.of_sender._replace(start=self._host.life)
        self._sent = []
        for peer, item in self._handled:
            if item.of_sender.start:
                self._memory.witnessed[peer] = item.of_sender.start
            self._acknowledged[peer] = max(self._acknowledged.get(peer, _NOTHING), item.of_sender.acknowledged)
        if self._acknowledged and (
            roster := self._world.raft.find_roster(self._store.image, self._node.now.last_index)
        ):
            # A leader keeps nothing of a removed member, which can return only as a learner.
            self._acknowledged = {peer: at for peer, at in self._acknowledged.items() if peer in roster.addresses}
        if self._witnesses:
            self._world.reach("a copy meets its witness")
            self._memory.exposed_by = self._witnesses[0]
        self._handled = []
        self._witnesses = []

    def _excuse(self, what: str) -> None:
        self._world.note(self._host.name, f"has met no witness of what it has forgotten, and {what}")
        self._world.reach("an undetectable copy takes part")
        self._world.checkers.excused = True


def list_left_out(world: World) -> list[str]:
    """Return the hosts whose directory may not vote."""
    return [name for name, volume in world.volumes.items() if not _is_voter(volume.durable)]


def can_heal(world: World) -> bool:
    """Return True if a majority of the voters runs on intact directories, under each roster that may still apply."""
    intact = {name for name, volume in world.volumes.items() if _is_voter(volume.durable) and volume.memory.is_intact()}
    committed = world.raft.committed_roster()
    choices = [committed.voters if committed else tuple(world.hosts)[: world.shape.founders or None]]
    choices += [roster.voters for roster in world.checkers.rosters if not committed or roster.index > committed.index]
    return all(2 * len(intact.intersection(voters)) > len(voters) for voters in choices)


def _is_voter(image: LogImage) -> bool:
    return bool(image.entries) and image.amnesiac_term != NOT_A_VOTER_YET


def _last_entry(image: LogImage) -> tuple[int, int]:
    return image.entries[-1].term, image.entries[-1].index
