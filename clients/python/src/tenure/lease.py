"""The public path of _session/leases/lease.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._session.leases.lease import *  # noqa: F403
    from tenure._session.leases.lease import Callback as Callback
    from tenure._session.leases.lease import state_of as state_of

re_export("tenure._session.leases.lease", globals())
