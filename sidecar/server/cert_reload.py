"""Reloads certificates that are renewed while the sidecar runs.

The files are polled. New connections use the new certificates, and open connections are not affected.
If a certificate in use expires soon, the status shows a warning, which is also logged once a day.
"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from sidecar.observability.logs import Log
from sidecar.tls.contexts import CertificateError, Validity, read_validities

log = Log("tenure.certificates")

LOGGED_EVERY = datetime.timedelta(days=1)


class CertReload:
    """Watches one set of certificate files: those for peer connections, or those for agent connections.

    Create the watcher before the files are first loaded. Otherwise it would miss a renewal between the two steps.
    """

    def __init__(
        self,
        of: str,
        files: Mapping[str, Path],
        reload: Callable[[], None],
        now: Callable[[], datetime.datetime] = lambda: datetime.datetime.now(datetime.UTC),
    ) -> None:
        """Record the current state of ``files``, a mapping from setting names to paths.

        The ``reload`` callback must put the certificates from the files into use. If it cannot, it must raise
        CertificateError and change nothing.
        """
        self._of = of
        self._files = dict(files)
        self._reload = reload
        self._now = now
        self._seen = self._stat_files()
        self.validities = self._read_validities()
        self._logged: datetime.datetime | None = None

    def warnings(self) -> list[str]:
        """Return a warning for each certificate in use that expires soon."""
        now = self._now()
        warnings = (validity.warning(now) for validity in self.validities.values())
        return [warning for warning in warnings if warning]

    def check(self) -> None:
        """Reload the files if any of them changed.

        During a renewal, the certificate and key may not match yet. The reload then fails, and the next check retries
        it.
        """
        self._renew()
        now = self._now()
        warnings = self.warnings()
        is_log_due = self._logged is None or now - self._logged >= LOGGED_EVERY
        if warnings and is_log_due:
            self._logged = now
            for warning in warnings:
                log.warning("a certificate expires soon or has expired", of=self._of, what=warning)

    def _renew(self) -> None:
        """Reload the certificates if a file has changed. After a failure, the next call tries again."""
        seen = self._stat_files()
        if seen == self._seen:
            return
        try:
            validities = self._read_validities()
            self._reload()
        except CertificateError as error:
            log.warning("cannot load the new certificates; keeping the old ones", of=self._of, error=str(error))
            return
        self._seen = seen
        self.validities = validities
        log.info("certificates were renewed", of=self._of)

    def _read_validities(self) -> dict[str, Validity]:
        """Read the certificates' validity periods. Errors are ignored here because ``reload`` reports them."""
        try:
            return read_validities(self._files)
        except CertificateError:
            return {}

    def _stat_files(self) -> tuple[object, ...]:
        """Stat the files, following symlinks, because Kubernetes renews a mounted secret by switching a symlink."""
        return tuple(map(_state, self._files.values()))


def find_expiring(reloads: Iterable[CertReload]) -> dict[str, int]:
    """Return the earliest expiry of the certificates and of the CAs that need a renewal, as wall times."""
    now = datetime.datetime.now(datetime.UTC)
    found: dict[str, int] = {}
    for reload in reloads:
        for setting, validity in reload.validities.items():
            if validity.warning(now):
                kind = "CA" if setting.endswith("_ca") else "certificate"
                ends_ms = int(validity.ends.timestamp() * 1000)
                found[kind] = min(ends_ms, found.get(kind, ends_ms))
    return found


def _state(file: Path) -> tuple[int, int, int] | None:
    """Return values that change when the file is modified or replaced, or None if it is inaccessible."""
    try:
        facts = file.stat()
    except OSError:
        return None
    return facts.st_ino, facts.st_size, facts.st_mtime_ns
