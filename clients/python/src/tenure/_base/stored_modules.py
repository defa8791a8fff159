"""Private modules that have moved, although stored results, stored errors and pickles refer to their classes.

The codec keeps writing the released name, so that replicas of both releases read each other's values. Unlike the table
in aliases.py, this one is always loaded.
"""

__all__ = ["CURRENT_MODULES", "current_module", "stored_module"]

CURRENT_MODULES = {
    # Only pickles have these four. Of several rows for one module, the codec writes the last.
    "tenure._base.library_errors.provider_errors": "tenure._jobs.library_errors.provider_errors",
    "tenure._base.library_errors.provider_names": "tenure._jobs.library_errors.provider_names",
    "tenure._durable.codec.error_decoder": "tenure._inspection.codec.error_decoder",  # Omitted
    "tenure._durable.codec.stand_in": "tenure._inspection.codec.stand_in",  # StandIn and Stored
    "tenure._base.codec.error_decoder": "tenure._inspection.codec.error_decoder",
    "tenure._base.codec.stand_in": "tenure._inspection.codec.stand_in",
    "tenure._compat.formats": "tenure._session.records.older_formats",  # the error of an interrupted effect
    "tenure._effects.doubts": "tenure._session.records.doubts",  # EffectInDoubt
    "tenure._effects.serialization": "tenure._base.serialization",  # JsonSerializer
    "tenure._jobs.approvals": "tenure._api.jobs.approvals",  # ApprovalRequest
    "tenure._providers.errors": "tenure._jobs.library_errors.provider_errors",  # the verdict inside a NotNow
    "tenure._providers.names": "tenure._jobs.library_errors.provider_names",  # the provider inside that verdict
}
# Any other private class can be stored too, for example as the cause of an error. A package stands for its modules.
_CURRENT = CURRENT_MODULES | {
    "tenure._base.codec": "tenure._inspection.codec",
    "tenure._base.lazy_values": "tenure._inspection.databases.lazy_values",
    "tenure._extensions": "tenure._models",
    "tenure._extensions.commands": "tenure._jobs.commands",
    "tenure._replay": "tenure._durable",
    "tenure._replay.changes": "tenure._inspection.changes",
    "tenure._replay.databases": "tenure._inspection.databases",
    "tenure._replay.identity": "tenure._inspection.identity",
    "tenure._replay.library_errors": "tenure._inspection.library_errors",
}
_STORED = {current: stored for stored, current in _CURRENT.items()}


def current_module(stored: str) -> str:
    return _translate(stored, _CURRENT)


def stored_module(current: str) -> str:
    # A class may give the released name of its module, for the sake of pickles.
    return _translate(CURRENT_MODULES.get(current, current), _STORED)


def _translate(module: str, table: dict[str, str]) -> str:
    prefix = module
    while prefix.startswith("tenure._"):
        if prefix in table:
            return table[prefix] + module.removeprefix(prefix)
        prefix = prefix.rpartition(".")[0]
    return module
