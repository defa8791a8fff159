"""The authors of audited commands."""

from sidecar.core.kernel.identity import Author, Role

AGENT = Author(identity="bot", role=Role.AGENT, address="", call="Test", object="j")
