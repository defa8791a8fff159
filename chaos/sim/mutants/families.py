"""Mutants of the balance of families, and of the limits on checkpoints."""

from __future__ import annotations

from unittest import mock

from msgspec.structs import replace
from tenure._election.terms import Term

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.coordination import election_balance, leases
from sidecar.core.coordination.commands import CancelWaits, TermEnd
from sidecar.core.coordination.election_balance import ElectionBalance
from sidecar.core.coordination.election_checkpoints import ElectionCheckpoints
from sidecar.core.coordination.elections import Elections
from sidecar.core.coordination.lease_rows import Holder, Transfer
from sidecar.core.coordination.leases import LeaseKey, Leases
from sidecar.core.kernel.results import Done


@register_mutant("families", breaks="lease-forced")
def force_an_offer() -> Patches:
    """Take the lease from a leader that has not stopped when its offer times out."""
    yield Transfer, "is_offer", False


@register_mutant("families", breaks="two-holders")
def move_without_asking() -> Patches:
    """Balance a family by granting a lease to the standby while its leader still works."""

    def move(self: Leases, key: LeaseKey, holder: Holder, to_session: str) -> None:
        self._move(key, holder, self._sessions.table[to_session], cause="operator")

    yield Leases, "offer", move


@register_mutant("families", breaks="lease-forced")
def release_before_stepping_down() -> Patches:
    """Let the client release a lease when it is asked to step down, and stop the function afterwards."""
    yield Term, "stop_gracefully", lambda self, *_, **__: self.lease.give_up()


@register_mutant("families", breaks="lone-leader-moved")
def balance_a_namespace() -> Patches:
    """Balance a family of any size, so that unrelated leaders in a namespace move."""
    yield ElectionBalance, "_is_balanced", lambda self, family: bool(family.tokens)


@register_mutant("families", breaks="pinned-moved")
def forget_who_was_chosen() -> Patches:
    """Move an election that a transfer or a priority has placed."""
    yield leases, "Holder", lambda **fields: Holder(**fields | {"is_pinned": False})


@register_mutant("families", breaks="needless-move")
def offer_to_a_new_replica() -> Patches:
    """Move elections to a replica as soon as it has connected."""
    yield ElectionBalance, "_may_take", lambda self, family, session: True


@register_mutant("families", breaks="restless")
def balance_without_tolerance() -> Patches:
    """Move an election whenever two shares differ, so that an odd one never rests."""
    yield election_balance, "_leads_more", lambda giver, taker: giver > taker


@register_mutant("families", breaks="uneven")
def never_balance() -> Patches:
    """Ask no leader to step down, so that a new replica stays without work."""
    yield ElectionBalance, "_spread", lambda self, tenant, family: 0


@register_mutant("families", breaks="wrong-heir")
def fill_vacancies_in_order() -> Patches:
    """Give each vacancy of a family to the standby that has waited the longest."""
    yield Leases, "_choose_waiter", lambda self, key: next(self.list_eligible(key), None)


@register_mutant("families", breaks="granted-to-dead")
def keep_withdrawn_waits() -> Patches:
    """Confirm the waits that an agent has cancelled together, but leave them in their queues."""
    cancel = Leases.cancel_all

    def confirm(self: Leases, command: CancelWaits) -> Done:
        with mock.patch.object(Leases, "_remove_waiter"):
            return cancel(self, command)

    yield Leases, "cancel_all", confirm


@register_mutant("families", breaks="checkpoint-lost")
def drop_the_checkpoint_in_a_move() -> Patches:
    """Delete an election's checkpoint when its leader has stepped down."""
    end_term = Elections.end_term

    def end_and_drop(self: Elections, key: LeaseKey, end: TermEnd, error: str) -> None:
        end_term(self, key, end, error)
        if end is TermEnd.TRANSFERRED:
            self.put(replace(self.table[key], checkpoint=None))

    yield Elections, "end_term", end_and_drop


@register_mutant("families", breaks="checkpoint-limit")
def store_checkpoints_without_a_limit() -> Patches:
    """Accept large checkpoints beyond their total limit."""
    yield ElectionCheckpoints, "_find_exceeded_limit", lambda self, tenant, growth: None
