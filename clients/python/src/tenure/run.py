"""The public path of _api/run.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._api.run import *  # noqa: F403
    from tenure._api.run import current as current
    from tenure._api.run import state_of as state_of

re_export("tenure._api.run", globals())
