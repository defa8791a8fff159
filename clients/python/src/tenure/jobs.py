"""The public path of _api/jobs/options.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._api.jobs.options import *  # noqa: F403
    from tenure._api.jobs.options import Schedule as Schedule

re_export("tenure._api.jobs.options", globals())
