"""The advice about elections that the API and webhooks share."""

from __future__ import annotations

from sidecar.text.display import pasteable


def advise_retiring(tenant: str, name: str) -> str:
    return f"if it is no longer needed, run `{retire_command(tenant, name)}`"


def retire_command(tenant: str, name: str) -> str:
    options = "--reason unused" if tenant == "default" else f"--tenant {tenant} --reason unused"
    arguments = f"{options} -- {pasteable(name)}" if name.startswith("-") else f"{pasteable(name)} {options}"
    return f"tenure lease retire {arguments}"
