"""Bootstraps a cluster, and admits nodes whose store is empty, outdated or restored from a backup.

An empty store may be new. It may also replace a lost disk, in which case the node has forgotten its votes and the
entries that it acknowledged. The node cannot tell these cases apart, so its first write marks the store as empty
(``amnesiac_term``). While the store is marked, the node does not vote or campaign, and its responses do not count
towards a quorum. The node becomes a voter in one of two ways:

* Bootstrap. The node was started with ``bootstrap``, and every other node has reported an empty log since this
  process started. No entry was ever acknowledged, so none was lost. The node may still have forgotten a vote, unless
  all other nodes are in term 0 (a candidate stores its term before it requests votes). If any is in a later term, the
  node waits for ``EMPTY_WAIT_ELECTIONS`` election timeouts. By then every campaign that it may have voted in has timed
  out. A single node with entries prevents a bootstrap, so ``bootstrap`` can safely stay set while the settings name a
  majority of the voters. history.py covers members that the settings do not name.
* Admission. The node waits for ``EMPTY_WAIT_ELECTIONS`` election timeouts, and then asks its leader for admission. The
  leader waits until a quorum of voters has acknowledged a round of messages that it sent after the request. This proves
  that no forgotten vote elected a newer leader, and that this leader's log holds every entry that the node ever
  acknowledged. The node becomes a voter once it has the leader's log up to that point. It may have voted in any term up
  to the leader's, so it votes only in later terms.

A restored store may also replace a lost disk, so the restore marks it in the same way, and the same two ways apply. A
restored node needs no ``bootstrap`` setting. Instead of an empty log, every other node must report the same backup and
no entry after it. restored.py describes how the node compares its state with a leader's.

A store that a peer proves to be outdated (starts.py) is marked in the same way. It keeps its log, and waits for
admission.

Crashes cannot block the first election. No log grows before a majority has durably become voters, and that majority can
admit the remaining nodes.

If so many stores are lost that no quorum remains, no node can be admitted and the cluster has no leader. Only an
operator may decide to give up acknowledged data, by erasing all stores and bootstrapping again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable

from sidecar.consensus.messages import Admit, Body, Hello, Reminder, VotingStatus
from sidecar.consensus.ports import NOT_A_VOTER_YET, Clock, LogStore, Origin
from sidecar.consensus.restored import PeerStartStates
from sidecar.consensus.starts import Starts

logger = logging.getLogger("tenure.consensus")

# A node with an empty store may have voted in an election and then lost the record of that vote. The node waits for
# this many maximum election timeouts, so that any such election is over.
EMPTY_WAIT_ELECTIONS = 2
_EMPTY_LOG = Origin(index=1, term=0, checksum="")


class Bootstrap:
    """Tracks whether this node may vote, and runs the bootstrap handshake."""

    def __init__(
        self,
        store: LogStore,
        clock: Clock,
        peers: Iterable[str],
        send: Callable[[str, Body], None],
        *,
        bootstrap: bool,
        heartbeat_s: float,
        election_max_s: float,
    ) -> None:
        self._store = store
        self._clock = clock
        self._peers = sorted(peers)
        self._send = send
        self._enabled = bootstrap
        self._heartbeat_s = heartbeat_s
        # This node may have cast a vote before it lost its store. After this time, the election has timed out, so the
        # candidate no longer counts that vote.
        self._forgotten_after_s = clock.monotonic_s() + EMPTY_WAIT_ELECTIONS * election_max_s
        self.restored = PeerStartStates(store, self._peers)
        self.starts = Starts(store)
        self._unasked: set[str] = set()  # connected peers that have not reported their starting state yet
        # Peers that reported the same starting state as this node's, each with its term and the time of the report.
        self._same_start: dict[str, tuple[int, float]] = {}
        self._hello_due_s = 0.0
        # Returns False while this node must not bootstrap, because its cluster may already exist. See history.py.
        self.is_allowed: Callable[[], bool] = lambda: True
        self._mark_if_empty()

    def _mark_if_empty(self) -> None:
        """Record in an empty store that this node must not vote yet.

        The mark is the store's first write, so a crash cannot leave a store that has data but lacks the mark.
        """
        store = self._store
        is_empty = len(store) == 0 and store.term == 0 and store.snapshot is None
        if is_empty and store.amnesiac_term is None:
            store.set_amnesiac_term(NOT_A_VOTER_YET)

    # ---- voting status ---------------------------------------------------------------------------------------------

    def is_voter(self) -> bool:
        """Return False if the store is empty, restored or outdated, until this node bootstraps or is admitted."""
        return self._store.amnesiac_term != NOT_A_VOTER_YET

    def may_vote_in(self, term: int) -> bool:
        """Return True if this node has no voting restriction, or was admitted in a term before ``term``."""
        admission_term = self._store.amnesiac_term
        if admission_term is None:
            return True
        was_admitted = admission_term > NOT_A_VOTER_YET
        return was_admitted and term > admission_term

    def standing(self) -> VotingStatus:
        """Return the voting status that this node reports to its leader."""
        if self.is_voter():
            return VotingStatus.VOTER
        return VotingStatus.ASKING if self._clock.monotonic_s() >= self._forgotten_after_s else VotingStatus.EMPTY

    def on_new_term(self, term: int) -> None:
        """Allow an admitted node to vote once a term starts that is later than the term of its admission."""
        admission_term = self._store.amnesiac_term
        if admission_term is not None and NOT_A_VOTER_YET < admission_term < term:
            self._store.set_amnesiac_term(None)

    def admit(self, term: int) -> None:
        """Make this node a voter.

        The leader of ``term`` has confirmed that this node holds every entry that it may have acknowledged before it
        lost its store.
        """
        self.starts.on_admitted()
        self._store.set_amnesiac_term(term)

    def on_reminder(self, peer: str, reminder: Reminder) -> bool:
        """Mark the store, and return True, if ``peer`` proves that this voter has forgotten something."""
        is_outdated = self.is_voter() and (self.starts.lacks_start(peer, reminder) or self.starts.lacks_entry(reminder))
        if is_outdated:
            logger.warning(
                "the data directory is outdated: %s remembers votes or writes of this node that it lacks. This node "
                "does not vote until it has caught up with a leader",
                peer,
            )
            self._store.set_amnesiac_term(NOT_A_VOTER_YET)
            self.starts.on_outdated(peer)
        self.starts.on_reminded(peer, reminder.start)
        return is_outdated

    # ---- bootstrap -------------------------------------------------------------------------------------------------

    def _last_index(self) -> int:
        return self._store.entry(len(self._store) - 1).index

    def _start(self) -> Origin:
        """Return the state that this node started from."""
        return self._store.origin or _EMPTY_LOG

    def _hello(self, *, answer: bool) -> Hello:
        return Hello(self._last_index(), answer, self._start().checksum)

    def _in_progress(self) -> bool:
        """Return True while this node is trying to bootstrap, from a restored state or from an empty log."""
        if self._store.origin is not None:
            return self.restored.is_waiting()
        return self._enabled and not self.is_voter() and self._last_index() == _EMPTY_LOG.index

    def next_timer_s(self) -> float:
        return self._hello_due_s if self._in_progress() else math.inf

    def poll(self) -> bool:
        """Ask the peers whether they have the same starting state, in order to bootstrap the cluster.

        Return True only from the call in which this node becomes a voter.
        """
        if not self._in_progress():
            return False
        now = self._clock.monotonic_s()
        if self.is_allowed() and all(self._has_confirmed(peer) for peer in self._peers):
            start = "every node has the same backup" if self._store.origin else "every node's log is empty"
            logger.info("%s: this node is a voter of the new cluster", start)
            self.starts.on_admitted()
            # Remove the mark that withholds this node's vote.
            self._store.set_amnesiac_term(None)
            return True
        if now >= self._hello_due_s:
            self._hello_due_s = now + self._heartbeat_s
            # ``_unasked`` adds the connected nodes that the settings do not name, until they have reported.
            for peer in sorted({*self._peers, *self._unasked}):
                self._send(peer, self._hello(answer=True))
        return False

    def _has_confirmed(self, peer: str) -> bool:
        """Return True if ``peer`` has reported the same starting state, and cannot be counting a forgotten vote.

        This node may have voted for ``peer`` before it lost its store.
        """
        if peer not in self._same_start:
            return False
        term, reported_s = self._same_start[peer]
        never_campaigned = term <= self._start().term
        old_campaigns_are_over = reported_s >= self._forgotten_after_s
        return never_campaigned or old_campaigns_are_over

    def on_connected(self, peer: str) -> None:
        """Make the next Hello due now. A restored node that is waiting also forgets the peer's earlier report."""
        self._hello_due_s = 0.0
        if self.restored.is_waiting():
            # The peer may be a leader that joined the cluster later, and that the settings do not name.
            self._unasked.add(peer)
            self._same_start.pop(peer, None)
            self.restored.on_connected(peer)

    def on_hello(self, peer: str, term: int, hello: Hello) -> None:
        """Record whether ``peer`` has the same starting state as this node, and respond if it requests that."""
        self._unasked.discard(peer)
        self.restored.on_hello(peer, hello)
        start = self._start()
        has_same_start = (hello.last_index, hello.origin) == (start.index, start.checksum)
        if has_same_start:
            self._same_start[peer] = (term, self._clock.monotonic_s())
        else:
            self._same_start.pop(peer, None)
        if hello.answer:
            self._send(peer, self._hello(answer=False))


class Admission:
    """The leader's progress in admitting one empty node as a voter."""

    def __init__(self, confirm_round: int) -> None:
        self._confirm_round = confirm_round
        # The log index that the node must reach before it may vote. None until a quorum has confirmed that this node is
        # still the leader.
        self._index: int | None = None

    def message(self, *, confirmed_round: int, last_index: int, match: int) -> Admit | None:
        """Return the ``Admit`` message, or None if it is too early.

        A quorum must have confirmed this leader since the node asked for admission, and the node must have caught up.
        """
        if self._index is None:
            if confirmed_round < self._confirm_round:
                return None
            # Fix the entry that the node must reach, so that it need not chase a growing log.
            self._index = last_index
        has_caught_up = match >= self._index
        return Admit(self._index) if has_caught_up else None
