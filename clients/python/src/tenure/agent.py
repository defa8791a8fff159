"""The public path of _api/agent.py."""

from typing import TYPE_CHECKING

from tenure._base.forwarding import re_export

if TYPE_CHECKING:
    from tenure._api.agent import *  # noqa: F403
    from tenure._api.agent import AgentGuard as AgentGuard
    from tenure._api.agent import AgentLease as AgentLease

re_export("tenure._api.agent", globals())
