"""Python client for Tenure: scheduled jobs, leases with fencing tokens, and effects that happen at most once.

Run a job on a schedule::

    agent = tenure.Agent("reporter", strict=True, slots=8)  # up to 8 runs at once; the default is 1

    @tenure.step  # a later attempt reuses the result
    async def write(topic: str) -> str: ...

    @tenure.effect(key="user_id", one_write=True)  # a later attempt does not send it again
    async def send(user_id: str, text: str) -> None: ...

    @agent.job("report", owner="team-a", runbook_url="https://wiki.example/report", schedule="0 6 * * *")
    async def report(run: tenure.Run) -> None:
        await send("ann", await write("sales"))

    agent.run()

Or take a lease, so that one replica works at a time::

    async with agent.lease("nightly-report", wait=60) as lease:
        await write_report(fencing_token=lease.token)
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from tenure._base.forwarding import AliasFinder

# Import the function `fingerprint` eagerly. Otherwise, a later import of the module `tenure.fingerprint` would bind
# that name to the module instead of the function.
from tenure.fingerprint import fingerprint as fingerprint
from tenure.version import __version__ as __version__

sys.meta_path.append(AliasFinder())

# The public names by their modules, as in _exports.py. A name loads only its own module.
_NAMES = {
    "_api.jobs.approvals": "ApprovalRequest",
    "_api.jobs.budgets": "BudgetInfo",
    "_base.amounts": "Cost",
    "_session.records.doubts": "EffectInDoubt",
    "agent": "Agent IdempotentOptions LeaseOptions",
    "budgets": "Reservation",
    "client": "Client ConnectOptions connect",
    "clock": "now",
    "dedup": "Attempt BeginResult Completed Failed InProgress JsonSerializer Serializer UnknownOutcome",
    "effects": "effect once step",
    "errors": """
        ApprovalRejected AttemptStale ClientClosed ClientForkedError Compacted ConnectError Definite Indefinite
        InvalidArgument JobConflict LeaseHeld LeaseLost LimitReached NotDone NotFound OccurrenceCancelled
        OccurrenceFailed OccurrenceUnknown OperationTimeout OverBudget Overloaded PermissionDenied RecordFailed
        RecordInProgress RecordMismatch RecordUnknown ResultNotKept ResultTimeout RunEnded SessionLost Skipped
        StaleToken SwitchedOff SwitchStateUnknown TenureError TooLarge Unavailable UnsupportedType
    """,
    "fingerprint": "fingerprint",
    "jobs": "ApprovalOptions CanaryOptions JobInfo JobOptions OccurrenceInfo",
    "lease": "Lease",
    "limits": "Limit SyncLimit",
    "logs": "add_log_fields log_fields",
    "run": "NotNow Permanent Retry Run SyncRun",
    "switches": "SwitchInfo SwitchMode SwitchState",
    "sync": "SyncAttempt SyncClient SyncLease connect_sync",
    "usage": "Price",
    "values": "Event EventKind LeaseHolder LeaseInfo LeaseWaiter RecordInfo RecordState TokenCheck",
    "watching": "Watch",
}
_HOMES = {name: module for module, names in _NAMES.items() for name in names.split()}

if TYPE_CHECKING:  # Hide __getattr__ from type checkers, or they would accept any name.
    from tenure import providers as providers  # Programs write `@tenure.providers.patient` after `import tenure`.
    from tenure._exports import *  # noqa: F403
else:
    __all__ = sorted(_HOMES)  # noqa: PLE0605

    def __getattr__(name: str) -> object:
        """Load a public name or a submodule at first use, because imports dominate the run time of short commands."""
        if name in _HOMES:
            value = getattr(import_module(f"tenure.{_HOMES[name]}"), name)
            # Bind all loaded names now. A test may patch their modules, and that value must not stay here.
            for each, home in _HOMES.items():
                loaded = getattr(sys.modules.get(f"tenure.{home}"), "__dict__", {}).get(each)
                if str(getattr(loaded, "__module__", "")).startswith("tenure."):
                    globals().setdefault(each, loaded)
            return value
        if name.startswith("__"):
            raise AttributeError(f"module 'tenure' has no attribute {name!r}")
        try:
            return import_module(f"tenure.{name}")
        except ModuleNotFoundError as error:
            submodule_lacks_dependency = error.name != f"tenure.{name}"
            if submodule_lacks_dependency:
                raise
        raise AttributeError(f"module 'tenure' has no attribute {name!r}")


def __dir__() -> list[str]:
    submodules = [name for name in list(globals()) if not name.startswith("_") and f"tenure.{name}" in sys.modules]
    return sorted({*_HOMES, *submodules, "__version__"})
