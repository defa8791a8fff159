"""Checks of a data directory whose node writes while they read it."""

from __future__ import annotations

import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from sidecar.config.settings import LOG_FILE
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import StoreError, StoreIdentity
from sidecar.server import single
from sidecar.server.expired_start import require_single
from sidecar.tls.contexts import CertificateError


@pytest.fixture
def settings(tmp_path):
    return SimpleNamespace(data_dir=tmp_path, cluster_id="c", node_id="n1", peers={"n1": "127.0.0.1:1"})


@pytest.fixture
def store(tmp_path):
    with closing(SqliteLogStore(tmp_path, StoreIdentity("c", "n1"), ("n1",))) as store:
        yield store


@pytest.fixture
def tear(store, monkeypatch):
    """Return a function that makes the node empty its WAL in the middle of the next copies."""
    copy = shutil.copy
    left = 0

    def write():
        store.set_common(1, store.common[1] + 1)
        store.sync()

    def copy_during_checkpoint(source, target):
        nonlocal left
        if left and source.name == "log.watermark":
            write()
        copy(source, target)
        if left and source.name == LOG_FILE:
            left -= 1
            store._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def tear(copies):
        nonlocal left
        left = copies

    monkeypatch.setattr(shutil, "copy", copy_during_checkpoint)
    return tear


@pytest.mark.parametrize("copies", [1, 1_000])
def test_torn_copy_is_not_called_corrupt(settings, tear, copies):
    tear(copies)
    single.check_data(settings)


def test_running_node_of_larger_cluster_is_still_rejected(settings, tear):
    (settings.data_dir / single.MARKER).touch()
    tear(1)
    with pytest.raises(StoreError, match="a larger cluster"):
        single.check_data(settings)


@pytest.mark.parametrize(("copies", "cause"), [(1, "empty or restored"), (1_000, "run this check again")])
def test_expiry_check_does_not_blame_the_store(settings, tear, copies, cause):
    tear(copies)
    with pytest.raises((CertificateError, StoreError), match=cause):
        require_single(settings, CertificateError("expired"), may_be_running=True)


def test_real_damage_is_reported_beside_running_node(settings, store):
    (settings.data_dir / "log.watermark").write_bytes(b"damaged")
    with pytest.raises(StoreError, match="corrupt"):
        single.check_data(settings)
