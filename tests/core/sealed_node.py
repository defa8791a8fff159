"""A machine that gets its sealed rows as on a node: from a real database, with the leader's duty and with views."""

from types import SimpleNamespace

from sidecar.consensus.sealed.scrub import walk_index
from sidecar.core import commands as c
from sidecar.core.kernel.sealed_view import View
from sidecar.core.moments import find_moment
from sidecar.duties.history import HistoryDuty
from tests.core.derived import restored


class SealedNode:
    def __init__(self, machine, database):
        self.machine = machine
        self.database = database
        self.saved = restored(machine)
        self.since_saved = []
        self.selects = 0
        self.between_runs = lambda: None
        self.start_duty()

    def start_duty(self):
        self.proposed = []
        proposer = SimpleNamespace(machine=self.machine, submit=lambda *given, timeout_ms: self.proposed.append(given))
        clock = SimpleNamespace(monotonic_s=lambda: 0.0)
        self.duty = HistoryDuty(proposer, clock, lambda: True, lambda read, done: done(self.read(read)))

    def select(self, query):
        self.selects += 1
        return self.database.select(query)

    def apply_entry(self, stamp, commands):
        self.since_saved.append((stamp, commands))
        rows = self.machine.sealed
        while rows.written and not self.machine.want_rows(commands):
            query = rows.take_query()
            rows.supply(query, self.select(query))
        applied = [self.machine.apply(stamp, c.Request(command=command)) for command in commands]
        rows.trim()
        return applied

    def run_duty(self):
        """Poll until a whole round finds nothing to do, and return the number of commands."""
        count = idle = 0
        while idle < 2:
            self.duty.poll()
            idle = 0 if self.proposed else idle + 1
            while self.proposed:
                command, on_outcome = self.proposed.pop()
                ((result, _),) = self.apply_entry(self.machine.stamp, [command])
                on_outcome(result)
                count += 1
                assert count < 10_000, f"{command} changes nothing"
        return count

    def read(self, read):
        view = View(self.machine.sealed)
        while True:
            try:
                result = self.machine.read_with(view, read)
            except Exception:
                if not view.misses:
                    raise
            if not view.misses:
                return result
            found = [(query, span, self.select(query)) for query, span in view.list_queries()]
            self.between_runs()
            for each in found:
                view.supply(*each)

    def write(self, count=100_000):
        if rows := self.machine.sealed.list_unwritten(count, 1 << 30):
            self.database.append(rows)
            self.machine.sealed.note_written(rows[-1].serial)

    def save(self):
        """Take a snapshot, delete what it does not need, and check the database against its ledger."""
        self.saved, self.since_saved = restored(self.machine), []
        moment = find_moment(self.saved.collect_state())
        while self.database.purge(moment):
            pass
        list(walk_index(self.database, moment))

    def restart(self):
        digest = self.machine.digest()
        self.machine = restored(self.saved)
        while self.database.discard_after(self.machine.sealed.written):
            pass
        entries, self.since_saved = self.since_saved, []
        for entry in entries:
            self.apply_entry(*entry)
        assert self.machine.digest() == digest
        self.start_duty()
