"""The Unix sockets and the TCP port on which the gRPC servers listen.

A Unix socket is created under a temporary name, given its mode and group, and then renamed. As a result, no client can
connect before the permissions are set. The rename also replaces a stale socket file atomically. The Python
client recognizes a sidecar's socket by the temporary name, which remains the socket's address.

A socket in use is never replaced. To exclude other sidecars, a sidecar locks a file next to each of its sockets. To
detect other programs, it tries to connect to an existing socket before replacing it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import stat
from collections import deque
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
from tenure._base.socket_id import read_socket_id

from sidecar.config.settings import Settings
from sidecar.config.values import group_id, split_address
from sidecar.host.lock_files import record_owner
from sidecar.tls.contexts import CertificateError, CertificateExpired, check_server_files, check_unexpired


class ListenError(Exception):
    """A listener cannot be opened. The message gives the cause and the remedy."""


class UnixSocket:
    """The path of a Unix socket, which this process owns from ``claim`` until ``close``."""

    def __init__(self, path: str, mode: int, group: str) -> None:
        self._path = Path(path)
        self._temporary_path = Path(f"{path}.new")
        self._mode = mode
        self._group = group
        self._lock: int | None = None
        self._inode: int | None = None
        self.id = ""  # identifies the socket file once it exists; see Attach.socket_id

    def bind(self, server: grpc.aio.Server) -> None:
        """Make the server listen on this socket. Raise ListenError on failure."""
        address = self.claim()
        before = os.umask(0o177)  # Keep other users out until the socket's mode is set.
        try:
            server.add_insecure_port(address)
        except RuntimeError as error:
            raise ListenError(f"cannot listen on the socket {self._path}: {error}") from error
        finally:
            os.umask(before)
        self.publish()

    def claim(self) -> str:
        """Lock the path and return the gRPC address to bind. Raise ListenError if another process owns the path."""
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._lock = self._take_lock()
            self._check_unused(self._path)
            self._check_unused(self._temporary_path)
            self._temporary_path.unlink(missing_ok=True)
        except OSError as error:
            self.close()
            raise ListenError(f"cannot create the socket {self._path}: {error.strerror or error}") from error
        except ListenError:
            self.close()
            raise
        return f"unix:{quote(str(self._temporary_path))}"  # The address is a URI, so '#', '?' and '%' must be escaped.

    def publish(self) -> None:
        """Set the mode and group of the bound socket, and rename it to its final path."""
        try:
            if self._group:
                os.chown(self._temporary_path, -1, group_id(self._group) or 0)
            self._temporary_path.chmod(self._mode)
            # ``close`` uses the inode to check that the file is still this process's socket.
            self._inode = self._temporary_path.stat().st_ino
            self.id = read_socket_id(self._temporary_path)
            self._temporary_path.rename(self._path)
        except OSError as error:
            raise ListenError(f"cannot set the mode or group of {self._path}: {error.strerror or error}") from error

    def close(self) -> None:
        """Remove the socket file unless another process has replaced it, and release the lock."""
        with contextlib.suppress(FileNotFoundError):
            if self._inode is not None and self._path.stat().st_ino == self._inode:
                self._path.unlink()
        self._inode = None
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _take_lock(self) -> int:
        lock = os.open(f"{self._path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            owner = os.pread(lock, 32, 0).decode(errors="replace").strip() or "unknown"
            os.close(lock)
            message = f"the socket {self._path} is served by another sidecar (process {owner})"
            raise ListenError(f"{message}: stop it, or set another socket") from None
        record_owner(lock)
        return lock

    @staticmethod
    def _check_unused(path: Path) -> None:
        """Raise ListenError unless the path is unused or holds a socket that accepts no connections."""
        try:
            mode = path.lstat().st_mode
        except FileNotFoundError:
            return
        if not stat.S_ISSOCK(mode):
            raise ListenError(f"{path} exists and is not a socket: remove it, or set another socket")
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(1.0)
            result = probe.connect_ex(str(path))
        if result not in (errno.ECONNREFUSED, errno.ENOENT):
            raise ListenError(f"another process is listening on the socket {path}: stop it, or set another socket")


class TcpCertificates:
    """The server certificate and client CA of ``grpc_listen``. Each handshake uses the latest loaded files."""

    def __init__(self, settings: Settings) -> None:
        assert settings.grpc_tls_cert and settings.grpc_tls_key
        self._certificate = settings.grpc_tls_cert
        self._key = settings.grpc_tls_key
        self._authority = settings.grpc_tls_client_ca
        self._renewed: deque[grpc.ServerCertificateConfiguration] = deque(maxlen=1)

    @property
    def files(self) -> dict[str, Path]:
        """The paths of the files, by setting name."""
        files = {"grpc_tls_cert": self._certificate, "grpc_tls_key": self._key}
        if self._authority:
            files["grpc_tls_client_ca"] = self._authority
        return files

    def describe_expiry(self) -> str:
        """Return which file has expired, with the remedy, or "". Raise CertificateError if a file is unusable."""
        check_server_files(self._certificate, self._key, self._authority)
        try:
            check_unexpired(self.files)
        except CertificateExpired as error:
            return str(error)
        return ""

    def credentials(self) -> grpc.ServerCredentials:
        """Load the files and return credentials that follow later reloads. Raise CertificateError on failure."""
        self._renewed.clear()  # An earlier reload must not replace the files that are read now.
        take: Any = self._take  # gRPC's type stubs do not allow the callback to return None.
        return grpc.dynamic_ssl_server_credentials(
            self._read(), take, require_client_authentication=self._authority is not None
        )

    def reload(self) -> None:
        """Load the files again for future handshakes. On CertificateError, the old certificates stay in use."""
        self._renewed.append(self._read())

    def _take(self) -> grpc.ServerCertificateConfiguration | None:
        """Return newly loaded certificates, or None if unchanged. gRPC's thread calls this for each handshake."""
        try:
            return self._renewed.popleft()
        except IndexError:
            return None

    def _read(self) -> grpc.ServerCertificateConfiguration:
        check_server_files(self._certificate, self._key, self._authority)
        try:
            authority = self._authority.read_bytes() if self._authority else None
            pair = (self._key.read_bytes(), self._certificate.read_bytes())
        except OSError as error:
            raise CertificateError(f"{error.filename}: {error.strerror or error}") from error
        return grpc.ssl_server_certificate_configuration([pair], authority)


def add_tcp_port(server: grpc.aio.Server, settings: Settings, certificates: TcpCertificates | None) -> int:
    """Bind ``grpc_listen`` and return the port. Use plaintext if ``certificates`` is None.

    Raise ListenError or CertificateError on failure.
    """
    host, port = split_address(settings.grpc_listen)
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        if certificates is None:
            bound = server.add_insecure_port(address)
        else:
            bound = server.add_secure_port(address, certificates.credentials())
    except (RuntimeError, OSError) as error:
        raise ListenError(f"cannot listen on grpc_listen {settings.grpc_listen}: {error}") from error
    if bound == 0:
        raise ListenError(f"cannot listen on grpc_listen {settings.grpc_listen}: the address is in use or not local")
    return bound
