"""Attaches the extensions to each run. The worker and the engine of steps and effects import none of them."""

from __future__ import annotations

from tenure._extensions.commands.command import stop_commands
from tenure._extensions.loops.sharing import note_older_objects
from tenure._extensions.metering.account import Account
from tenure._extensions.metering.limit_holds import hold_limits
from tenure._extensions.providers.deferrals import delay_source
from tenure._extensions.providers.wrapped_errors import unwrap
from tenure._runs.active_run import ActiveRun, Extensions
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
