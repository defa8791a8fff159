"""The public path of _api/client.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._api.client import *  # noqa: F403
    from tenure._api.client import state_of as state_of

re_export("tenure._api.client", globals())
