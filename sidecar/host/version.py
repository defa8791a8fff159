"""How this program identifies itself."""

from __future__ import annotations

from tenure.version import __version__

VERSION = __version__
# The metadata with which the command line marks its calls (services/calls/lanes.py).
FROM_CLI = ("tenure-tool", "cli")
