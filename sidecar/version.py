"""The version of this sidecar."""

from __future__ import annotations

from tenure.version import __version__

VERSION = __version__
