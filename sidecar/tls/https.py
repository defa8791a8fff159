"""The TLS context for calls to servers outside the cluster: webhooks, proxies, Kubernetes and vLLM."""

from __future__ import annotations

import ssl
from functools import cache
from pathlib import Path


def https_context(authority: Path | None) -> ssl.SSLContext:
    """Return a context that verifies chains and host names. It trusts ``authority``, or else the system's CAs."""
    context = ssl.create_default_context(cafile=authority)
    # Python sets this flag from 3.13 on. It rejects many private CAs, such as those of a plain `openssl req -x509`
    # and of older Kubernetes clusters, because they lack an extension.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


@cache
def system_context() -> ssl.SSLContext:
    """Return the context that trusts the system's CAs. It is shared, because loading them is slow."""
    return https_context(None)
