"""A fake cluster in this process. While it exists, all clients and agents use it, whatever address they are given."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from tenure._api.client_state import ClientState
from tenure._base import clock, durations
from tenure._base.durations import Seconds
from tenure._base.runtime import forks, loop
from tenure._session.connection import addresses
from tenure.testing._fake.checks import Rejected
from tenure.testing.pretend import PretendSidecar, until

T = TypeVar("T")

OTHER_HOLDER = "somebody-else"
STOP_S = 1.0
DELIVERY_TIMEOUT_S = 1.0


class Cluster:
    """A fake cluster that a test controls. Create one with `cluster`.

    Each method returns after its change has taken effect. You can call the methods from any thread or event loop.
    """

    def __init__(self, sidecar: PretendSidecar) -> None:
        self.sidecar = sidecar  # owned by the client's I/O thread
        self._io_thread = loop.current()

    @property
    def address(self) -> str:
        return self.sidecar.address

    def _apply(self, change: Callable[[], T]) -> T:
        """Make a change on the I/O thread, and wait until all clients have received it."""

        async def apply_and_notify() -> T:
            outcome = change()
            await _wait_for_delivery()
            return outcome

        return self._io_thread.run(apply_and_notify)

    @property
    def leases(self) -> dict[str, int]:
        """The fencing token of each lease that is held, by lease name."""
        return self._apply(lambda: {name: held.token for name, held in self.sidecar.leases.items()})

    def take_lease(self, name: str) -> int:
        """Give a lease to another holder, so that the current holder loses it. Return the new fencing token."""
        return self._apply(lambda: self.sidecar.take(name, OTHER_HOLDER))

    def free_lease(self, name: str) -> None:
        """Release a lease, such as one that `take_lease` gave to another holder."""
        self._apply(lambda: self.sidecar.free(name))

    def kill(self, job: str = "") -> None:
        """Set a kill switch for a job or a leader, or for the whole tenant if no name is given.

        Runs in progress are interrupted. The switch stays active until you call `clear`.
        """
        self._apply(lambda: self.sidecar.kill(job))

    def clear(self) -> None:
        """Clear all switches."""
        self._apply(self.sidecar.clear)

    def advance(self, time: Seconds) -> None:
        """Move `tenure.now()` forward by ``time``. Deadlines come closer, but sessions stay alive.

        Waits, retry delays, retention periods and switches expire. Code that sleeps on another clock, such as
        ``asyncio.sleep``, does not wake up.

        Schedules never fire in the fake cluster. If time would advance by the period of a defined job or more, this
        method raises an error and leaves the clock unchanged.
        """
        seconds = durations.seconds(time, "time", longest=durations.OVERLONG)

        def advance() -> None:
            self.sidecar.check_advance(round(seconds * 1000))
            # Renew each session as of the new time first. Otherwise the jump would expire it.
            sessions = [client.connection.session for client in _clients()]
            for session in sessions:
                session.confirmed_at = clock.now() + seconds
                session.validity.renewed(session.confirmed_at, session.validity.ttl_ms)
                session.forget_keepalives()
            clock.move(seconds)
            for session in sessions:
                session.hooks.rearm()
            self.sidecar.advance(round(seconds * 1000))

        try:
            self._apply(advance)
        except Rejected as rejected:
            raise rejected.for_caller() from None


def _clients() -> list[ClientState]:
    return [client for client in list(loop.current().open) if isinstance(client, ClientState)]


async def _wait_for_delivery() -> None:
    """Wait until every client has received all messages sent so far.

    Messages arrive in order, so it is enough to wait for the confirmation of a new keepalive.
    """
    sent_at = clock.now()
    all_sessions = (client.connection.session for client in _clients())
    sessions = [session for session in all_sessions if session.valid]
    for session in sessions:
        session.renew_now()
    with suppress(TimeoutError):  # a test may have muted the sidecar
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            await until(lambda: all(session.confirmed_at >= sent_at for session in sessions if session.valid))


_present: Cluster | None = None


def present() -> Cluster | None:
    """Return the fake cluster that is currently running, or None."""
    return _present


@contextmanager
def cluster() -> Iterator[Cluster]:
    """Run a fake cluster for the duration of ``with tenure.testing.cluster() as cluster:``.

    It checks no roles. A triggered run's approval requests wait for `decide_approval` if its job has
    ``budget`` or ``approval``, or once the test has called `list_approvals`. Otherwise they are approved at once.

    When the block ends, all clients that used the cluster are closed.
    """
    global _present
    if _present is not None:
        raise RuntimeError("a fake cluster is already running; only one can run at a time")
    addresses.require_unix_sockets("tenure.testing")
    forks.mark_used()
    io_thread = loop.current()
    with tempfile.TemporaryDirectory(prefix="tenure-") as directory:
        sidecar = PretendSidecar(Path(directory) / "t.sock")
        io_thread.run(sidecar.start)
        fake_addresses = addresses.parse_addresses(sidecar.address)
        addresses.override = fake_addresses
        _present = Cluster(sidecar)
        try:
            yield _present
        finally:
            _present = None
            addresses.override = None
            io_thread.run(lambda: _shut_down(sidecar, fake_addresses))


async def _shut_down(sidecar: PretendSidecar, fake_addresses: tuple[addresses.Address, ...]) -> None:
    closing = [client.begin_close() for client in _clients() if client.connection.options.addresses == fake_addresses]
    if closing:
        await asyncio.wait(closing)
    await sidecar.stop(STOP_S)
    sidecar.cancel_timers()
