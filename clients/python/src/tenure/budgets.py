"""The public path of _models/metering/budgets.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._models.metering.budgets import *  # noqa: F403

re_export("tenure._models.metering.budgets", globals())
