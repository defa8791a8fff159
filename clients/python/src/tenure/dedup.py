"""The public path of _session/records/dedup.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._session.records.dedup import *  # noqa: F403
    from tenure._session.records.dedup import Classify as Classify
    from tenure._session.records.dedup import ErrorOutcome as ErrorOutcome
    from tenure._session.records.dedup import Known as Known
    from tenure._session.records.dedup import SyncBeginResult as SyncBeginResult

re_export("tenure._session.records.dedup", globals())
