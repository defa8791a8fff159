"""Python client for Tenure: scheduled jobs, leases with fencing tokens, and effects that happen at most once.

Run a job on a schedule::

    agent = tenure.Agent("reporter", slots=8)  # up to 8 runs at once; the default is 1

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

from tenure.version import __version__ as __version__

# The public names by their modules. Type checkers and the reference read the imports below instead.
_NAMES = {
    "_api.agent": "Agent LeaseOptions",
    "_api.client": "Client ConnectOptions IdempotentOptions connect",
    "_api.effects": "effect step",
    "_inspection.class_marks": "data resource",
    "_api.jobs.approvals": "ApprovalRequest",
    "_api.jobs.budgets": "BudgetInfo",
    "_api.jobs.options": "ApprovalOptions CanaryOptions JobInfo JobOptions OccurrenceInfo",
    "_api.logs": "add_log_fields log_fields",
    "_api.run": "NotNow Permanent Retry Run SyncRun",
    "_api.sync": "SyncClient SyncLease connect_sync",
    "_base.amounts": "Cost",
    "_base.clock": "now",
    "_base.errors": """
        ApprovalRejected AttemptStale ClientClosed ClientForkedError Compacted ConnectError Definite Indefinite
        InvalidArgument JobConflict LeaseHeld LeaseLost LimitReached NotDone NotFound OccurrenceCancelled
        OccurrenceFailed OccurrenceUnknown OperationTimeout OverBudget Overloaded PermissionDenied RecordFailed
        RecordInProgress RecordMismatch RecordUnknown ResultNotKept ResultTimeout RunEnded SessionLost Skipped
        StaleToken SwitchedOff SwitchStateUnknown TenureError TooLarge Unavailable UnsupportedType
    """,
    "_base.fingerprint": "fingerprint",
    "_base.values": "Event EventKind LeaseHolder LeaseInfo LeaseWaiter RecordInfo RecordState TokenCheck",
    "_models.metering.budgets": "Reservation",
    "_models.metering.limits": "Limit SyncLimit",
    "_models.metering.usage": "Price",
    "_session.leases.lease": "Lease",
    "_session.records.dedup": """
        Attempt BeginResult Completed Failed InProgress JsonSerializer Serializer SyncAttempt UnknownOutcome
    """,
    "_session.records.doubts": "EffectInDoubt",
    "_session.switches": "SwitchInfo SwitchMode SwitchState",
    "_session.watching": "Watch",
}
_HOMES = {name: module for module, names in _NAMES.items() for name in names.split()}

if TYPE_CHECKING:  # Hide __getattr__ from type checkers, or they would accept any name.
    from tenure import providers as providers  # Programs write `@tenure.providers.patient` after `import tenure`.
    from tenure._api.agent import Agent as Agent
    from tenure._api.agent import LeaseOptions as LeaseOptions
    from tenure._api.client import Client as Client
    from tenure._api.client import ConnectOptions as ConnectOptions
    from tenure._api.client import IdempotentOptions as IdempotentOptions
    from tenure._api.client import connect as connect
    from tenure._api.effects import effect as effect
    from tenure._api.effects import step as step
    from tenure._api.jobs.approvals import ApprovalRequest as ApprovalRequest
    from tenure._api.jobs.budgets import BudgetInfo as BudgetInfo
    from tenure._api.jobs.options import ApprovalOptions as ApprovalOptions
    from tenure._api.jobs.options import CanaryOptions as CanaryOptions
    from tenure._api.jobs.options import JobInfo as JobInfo
    from tenure._api.jobs.options import JobOptions as JobOptions
    from tenure._api.jobs.options import OccurrenceInfo as OccurrenceInfo
    from tenure._api.logs import add_log_fields as add_log_fields
    from tenure._api.logs import log_fields as log_fields
    from tenure._api.run import NotNow as NotNow
    from tenure._api.run import Permanent as Permanent
    from tenure._api.run import Retry as Retry
    from tenure._api.run import Run as Run
    from tenure._api.run import SyncRun as SyncRun
    from tenure._api.sync import SyncClient as SyncClient
    from tenure._api.sync import SyncLease as SyncLease
    from tenure._api.sync import connect_sync as connect_sync
    from tenure._base.amounts import Cost as Cost
    from tenure._base.clock import now as now
    from tenure._base.errors import ApprovalRejected as ApprovalRejected
    from tenure._base.errors import AttemptStale as AttemptStale
    from tenure._base.errors import ClientClosed as ClientClosed
    from tenure._base.errors import ClientForkedError as ClientForkedError
    from tenure._base.errors import Compacted as Compacted
    from tenure._base.errors import ConnectError as ConnectError
    from tenure._base.errors import Definite as Definite
    from tenure._base.errors import Indefinite as Indefinite
    from tenure._base.errors import InvalidArgument as InvalidArgument
    from tenure._base.errors import JobConflict as JobConflict
    from tenure._base.errors import LeaseHeld as LeaseHeld
    from tenure._base.errors import LeaseLost as LeaseLost
    from tenure._base.errors import LimitReached as LimitReached
    from tenure._base.errors import NotDone as NotDone
    from tenure._base.errors import NotFound as NotFound
    from tenure._base.errors import OccurrenceCancelled as OccurrenceCancelled
    from tenure._base.errors import OccurrenceFailed as OccurrenceFailed
    from tenure._base.errors import OccurrenceUnknown as OccurrenceUnknown
    from tenure._base.errors import OperationTimeout as OperationTimeout
    from tenure._base.errors import OverBudget as OverBudget
    from tenure._base.errors import Overloaded as Overloaded
    from tenure._base.errors import PermissionDenied as PermissionDenied
    from tenure._base.errors import RecordFailed as RecordFailed
    from tenure._base.errors import RecordInProgress as RecordInProgress
    from tenure._base.errors import RecordMismatch as RecordMismatch
    from tenure._base.errors import RecordUnknown as RecordUnknown
    from tenure._base.errors import ResultNotKept as ResultNotKept
    from tenure._base.errors import ResultTimeout as ResultTimeout
    from tenure._base.errors import RunEnded as RunEnded
    from tenure._base.errors import SessionLost as SessionLost
    from tenure._base.errors import Skipped as Skipped
    from tenure._base.errors import StaleToken as StaleToken
    from tenure._base.errors import SwitchedOff as SwitchedOff
    from tenure._base.errors import SwitchStateUnknown as SwitchStateUnknown
    from tenure._base.errors import TenureError as TenureError
    from tenure._base.errors import TooLarge as TooLarge
    from tenure._base.errors import Unavailable as Unavailable
    from tenure._base.errors import UnsupportedType as UnsupportedType
    from tenure._base.fingerprint import fingerprint as fingerprint
    from tenure._base.values import Event as Event
    from tenure._base.values import EventKind as EventKind
    from tenure._base.values import LeaseHolder as LeaseHolder
    from tenure._base.values import LeaseInfo as LeaseInfo
    from tenure._base.values import LeaseWaiter as LeaseWaiter
    from tenure._base.values import RecordInfo as RecordInfo
    from tenure._base.values import RecordState as RecordState
    from tenure._base.values import TokenCheck as TokenCheck
    from tenure._inspection.class_marks import data as data
    from tenure._inspection.class_marks import resource as resource
    from tenure._models.metering.budgets import Reservation as Reservation
    from tenure._models.metering.limits import Limit as Limit
    from tenure._models.metering.limits import SyncLimit as SyncLimit
    from tenure._models.metering.usage import Price as Price
    from tenure._session.leases.lease import Lease as Lease
    from tenure._session.records.dedup import Attempt as Attempt
    from tenure._session.records.dedup import BeginResult as BeginResult
    from tenure._session.records.dedup import Completed as Completed
    from tenure._session.records.dedup import Failed as Failed
    from tenure._session.records.dedup import InProgress as InProgress
    from tenure._session.records.dedup import JsonSerializer as JsonSerializer
    from tenure._session.records.dedup import Serializer as Serializer
    from tenure._session.records.dedup import SyncAttempt as SyncAttempt
    from tenure._session.records.dedup import UnknownOutcome as UnknownOutcome
    from tenure._session.records.doubts import EffectInDoubt as EffectInDoubt
    from tenure._session.switches import SwitchInfo as SwitchInfo
    from tenure._session.switches import SwitchMode as SwitchMode
    from tenure._session.switches import SwitchState as SwitchState
    from tenure._session.watching import Watch as Watch
else:
    __all__ = sorted(_HOMES)  # noqa: PLE0605

    def __getattr__(name: str) -> object:
        """Load a public name or a submodule at first use, because imports dominate the run time of short commands."""
        if name in _HOMES:
            value = globals()[name] = getattr(import_module(f"tenure.{_HOMES[name]}"), name)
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
