"""An operator who resumes the fleet of a restored cluster, so that its agents can begin new keys."""

from __future__ import annotations

from chaos.sim.actors.agents import Agent, Step
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.profiles import MILLISECOND
from sidecar.core.commands import ClearSwitch, Command


class Reviewer(Agent):
    def _record_request(self, command: Command) -> int:
        return -1  # The linearizability checker knows no switches.

    def _live(self) -> Step:
        while not self._world.calm:
            yield self._sleep(100 * MILLISECOND)
            self._sidecar_host = self._any_host()
            process = self._sidecar_host.process
            if isinstance(process, CoreProcess) and (row := process.machine.effective_switch("", "")):
                yield from self._call(ClearSwitch(tenant="", switch=row.switch, actor=self.name, reason="sim"))
