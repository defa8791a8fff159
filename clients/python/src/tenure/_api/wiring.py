"""Attaches the extensions to each run. The worker and the engine of steps and effects import none of them."""

from __future__ import annotations

from tenure._jobs.account import Account
from tenure._jobs.active_run import ActiveRun, Extensions
from tenure._jobs.commands.command import stop_commands
from tenure._jobs.deferrals.deferrals import delay_source
from tenure._jobs.deferrals.limit_holds import hold_limits
from tenure._jobs.deferrals.wrapped_errors import unwrap
from tenure._models.loops.sharing import note_older_objects
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session
from tenure.v1 import job_pb2

__all__ = ["create_run"]

EXTENSIONS = Extensions(
    before_handler=note_older_objects,
    after_handler=stop_commands,
    unwrap=unwrap,
    delay_source=delay_source,
    before_deferral=hold_limits,
)


def create_run(connection: Connection, session: Session, message: job_pb2.Run) -> ActiveRun:
    account = Account(connection, session, message)
    return ActiveRun(connection, session, message, account, EXTENSIONS)
