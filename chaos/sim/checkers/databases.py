"""Checks one node's database of sealed rows against the ledgers of its state and of its durable snapshot."""

from __future__ import annotations

from chaos.sim.world.database_files import DatabaseFile
from chaos.sim.world.world import Host
from sidecar.consensus.members import split_roster
from sidecar.consensus.node import Node
from sidecar.consensus.ports import SnapshotMeta
from sidecar.core.coordination.ledger import LINES, SERIAL, UNWRITTEN
from sidecar.core.kernel.context import STAMP
from sidecar.core.kernel.snapshot import Saved, Stored
from sidecar.core.machine import Machine
from sidecar.core.moments import find_moment
from sidecar.proposer.proposer import decode_snapshot
from sidecar.sealed_rows import Moment, Row, Totals, count_into, count_rows


class DatabaseChecker:
    def __init__(self, host: Host, node: Node, machine: Machine) -> None:
        self._host = host
        self._node = node
        self._machine = machine
        self._checked: dict[str, object] = {}  # what each check has last seen, so that an idle step costs little
        self._durable: tuple[SnapshotMeta | None, Moment] = (None, Moment())

    def find_file(self) -> DatabaseFile | None:
        database = self._node.keeper.database
        return self._host.disk.volume.databases.get(database.number) if database else None

    def list_durable_rows(self) -> tuple[DatabaseFile | None, list[Row]]:
        """Return the current database, and those of its rows that the durable snapshot needs."""
        snapshot, moment = self._durable
        file = self.find_file()
        if file is None or snapshot is None or snapshot is not self._host.disk.volume.durable.snapshot:
            return None, []
        is_current = self._host.disk.volume.databases.get(snapshot.database) is file
        return file, file.list_visible(moment) if is_current else []

    def on_service(self, what: str) -> None:
        if self._node._raft.damage:
            self._host.world.checkers.violation("damaged-serves", self._host.name, f"{what} despite its damage")

    def after_step(self) -> None:
        if self._node._raft.damage:
            self._host.world.checkers.on_damage(self._host.name)
        self._check_state()
        self._check_snapshot()

    def _check_state(self) -> None:
        machine = self._machine
        file = self.find_file()
        if (damage := self._node._raft.damage) and not (file and file.is_damaged):
            self._host.world.checkers.violation("false-damage", self._host.name, damage)
        if machine.sealed.written and self._has_changed("state", machine.sealed.written, file):
            self._compare("state", file, find_moment({STAMP: machine.stamp, **machine._ledger.collect_state()}))

    def _check_snapshot(self) -> None:
        volume = self._host.disk.volume
        snapshot = volume.durable.snapshot
        if snapshot is None or not snapshot.database:
            return
        if snapshot is not self._durable[0]:
            self._durable = (snapshot, _read_moment(volume.files[snapshot.file]))
        if snapshot is self._node._store.snapshot and self._node.keeper.stored != self._durable[1]:
            text = f"it takes its snapshot for one with {self._node.keeper.stored.written} rows written"
            self._host.world.checkers.violation("ledger", self._host.name, f"{text}, not {self._durable[1].written}")
        file = volume.databases.get(snapshot.database)
        if self._has_changed("durable snapshot", snapshot, file):
            self._compare("durable snapshot", file, self._durable[1])

    def _has_changed(self, owner: str, version: object, file: DatabaseFile | None) -> bool:
        before = self._checked.get(owner)
        now = self._checked[owner] = (version, file and file.changes)
        return now != before

    def _compare(self, owner: str, file: DatabaseFile | None, moment: Moment) -> None:
        if file is not None and file.is_damaged:
            return
        totals: Totals = {}
        count_into(totals, (row for row in (file.list_visible(moment) if file else ()) if not row.removes))
        if file is None or not file.is_complete or totals != moment.totals or file.written < moment.written:
            found = f"{count_rows(totals)} rows of {file.written} written" if file else "no file"
            text = f"its {owner} needs {count_rows(moment.totals)} rows up to {moment.written}, and finds {found}"
            self._host.world.checkers.violation("ledger", self._host.name, text)

    def count_leftovers(self) -> dict[str, int]:
        """Count what an idle node should no longer have."""
        keeper = self._node.keeper
        file = self.find_file()
        scrubbed = keeper.scrub._pass[0] if keeper.scrub._pass else None
        moment = Moment(keeper.stored.written, self._machine.stamp.cluster_ms)
        needed = {row.serial for row in file.list_visible(moment)} if file else set()
        return {
            "unwritten rows": len(self._machine.sealed.unwritten),
            "loans": sum(loan is not scrubbed for loan in keeper._loans),
            "other databases": len(self._host.disk.volume.databases) - (file is not None),
            "damaged databases": bool(file and (file.marked or file.lost or needed & file.unreadable)),
        }


def _read_moment(snapshot: bytes) -> Moment:
    stored = Stored(decode_snapshot(split_roster(snapshot)[1]).machine)
    values: Saved = {STAMP: stored.value(STAMP), SERIAL: stored.value(SERIAL)}
    return find_moment({**values, LINES: stored.rows(LINES), UNWRITTEN: stored.rows(UNWRITTEN)})
