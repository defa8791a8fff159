"""The advice about an unused election, which the API and webhooks share."""

from __future__ import annotations

from sidecar.text.shell import Shell

START_OR_RETIRE = "Start a replica. If the election is no longer needed, delete it and any checkpoint"


def retire_command(tenant: str, name: str, shell: Shell | None = None) -> str:
    return (shell or Shell("default")).command_on("lease retire", tenant, name, " --reason unused")
