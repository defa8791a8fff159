"""The public path of _api/sync.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._api.sync import *  # noqa: F403

re_export("tenure._api.sync", globals())
