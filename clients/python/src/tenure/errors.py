"""The public path of _base/errors.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._base.errors import *  # noqa: F403
    from tenure._base.errors import AwaitingApproval as AwaitingApproval

re_export("tenure._base.errors", globals())
