"""The names under which results, errors and identities refer to Tenure's own classes.

A class is stored under the module that it had when it was first released, so that replicas of different releases read
each other's values. Add a row when a module with classes moves.
"""

import sys
from importlib import import_module

# A package stands for its modules. Of several rows for one module, the last is written.
_CURRENT = {
    "tenure._base.library_errors.provider_errors": "tenure._jobs.library_errors.provider_errors",
    "tenure._base.library_errors.provider_names": "tenure._jobs.library_errors.provider_names",
    "tenure._durable.codec.error_decoder": "tenure._inspection.codec.error_decoder",
    "tenure._durable.codec.stand_in": "tenure._inspection.codec.stand_in",
    "tenure._base.codec.error_decoder": "tenure._inspection.codec.error_decoder",
    "tenure._base.codec.stand_in": "tenure._inspection.codec.stand_in",
    "tenure._base.codec": "tenure._inspection.codec",
    "tenure._base.lazy_values": "tenure._inspection.databases.lazy_values",
    "tenure._compat.formats": "tenure._session.records.older_formats",
    "tenure._effects.doubts": "tenure._session.records.doubts",
    "tenure._effects.serialization": "tenure._base.serialization",
    "tenure._extensions": "tenure._models",
    "tenure._extensions.commands": "tenure._jobs.commands",
    "tenure._jobs.approvals": "tenure._api.jobs.approvals",
    "tenure._providers.errors": "tenure._jobs.library_errors.provider_errors",
    "tenure._providers.names": "tenure._jobs.library_errors.provider_names",
    "tenure._replay": "tenure._durable",
    "tenure._replay.changes": "tenure._inspection.changes",
    "tenure._replay.databases": "tenure._inspection.databases",
    "tenure._replay.identity": "tenure._inspection.identity",
    "tenure._replay.library_errors": "tenure._inspection.library_errors",
    "tenure._stored_response": "tenure._base.stored_response",
    "tenure.agent": "tenure._api.agent",
    "tenure.budgets": "tenure._models.metering.budgets",
    "tenure.client": "tenure._api.client",
    "tenure.clock": "tenure._base.clock",
    "tenure.dedup": "tenure._session.records.dedup",
    "tenure.errors": "tenure._base.errors",
    "tenure.jobs": "tenure._api.jobs.options",
    "tenure.lease": "tenure._session.leases.lease",
    "tenure.limits": "tenure._models.metering.limits",
    "tenure.run": "tenure._api.run",
    "tenure.switches": "tenure._session.switches",
    "tenure.sync": "tenure._api.sync",
    "tenure.usage": "tenure._models.metering.usage",
    "tenure.values": "tenure._base.values",
    "tenure.watching": "tenure._session.watching",
}
_STORED = {current: stored for stored, current in _CURRENT.items()} | {
    # These were split from a module that still imports their classes.
    "tenure._base.amounts": "tenure.usage",
    "tenure._jobs.handler_errors": "tenure.run",
}


def current_module(stored: str) -> str:
    return _translate(stored, _CURRENT)


def stored_module(current: str) -> str:
    return _translate(current, _STORED)


def register_stored_modules() -> None:
    """Let a program's own serializer, such as pickle, import the modules that its stored results name."""
    for stored, current in _CURRENT.items():
        sys.modules.setdefault(stored, import_module(current))


def _translate(module: str, table: dict[str, str]) -> str:
    prefix = module
    while prefix.startswith("tenure."):
        if prefix in table:
            return table[prefix] + module.removeprefix(prefix)
        prefix = prefix.rpartition(".")[0]
    return module
