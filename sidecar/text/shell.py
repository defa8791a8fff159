"""Writes commands that work when they are pasted into the reader's shell."""

from __future__ import annotations

from typing import NamedTuple

from sidecar.text.display import pasteable


class Shell(NamedTuple):
    tenant: str = ""  # the tenant that it selects by itself, or "" if that is unknown
    flags: str = ""  # the options that reach the same sidecar, each after a space

    def tenant_flag(self, tenant: str) -> str:
        if not tenant:
            return " --fleet"
        return "" if tenant == self.tenant else f" --tenant {pasteable(tenant)}"

    def name(self, tenant: str, name: str) -> str:
        """Return an argument such as a job, with its tenant only if the command needs that."""
        return pasteable(name if tenant == self.tenant and not name.startswith("-") else f"{tenant}/{name}")

    def command(self, arguments: str) -> str:
        return f"tenure {arguments}{self.flags}"

    def command_on(self, verb: str, tenant: str, name: str, options: str = "") -> str:
        """Return a command on a lease or a budget. Each of ``options`` starts with a space."""
        options = self.tenant_flag(tenant) + options + self.flags
        if name.startswith("-"):
            return f"tenure {verb}{options} -- {pasteable(name)}"
        return f"tenure {verb} {pasteable(name)}{options}"
