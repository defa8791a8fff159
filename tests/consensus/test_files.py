"""The lock on a data directory, and new files that replace nothing."""

import os

import pytest

from sidecar.consensus.files import lock_folder, new_file
from sidecar.consensus.ports import StoreError


def test_a_locked_directory_is_rejected_with_the_process_id_of_its_owner(tmp_path):
    descriptor = lock_folder(tmp_path)
    with pytest.raises(StoreError, match=rf"in use by another process \(process id {os.getpid()}\)"):
        lock_folder(tmp_path)
    os.close(descriptor)
    os.close(lock_folder(tmp_path))


def test_lock_keeps_the_content_of_another_file(tmp_path):
    (tmp_path / "ca.key").write_text("key")
    (tmp_path / "lock").symlink_to("ca.key")
    os.close(lock_folder(tmp_path))
    assert (tmp_path / "ca.key").read_text() == "key"


def test_two_writers_of_one_file_do_not_mix(tmp_path):
    (tmp_path / "b.part").write_text("other")
    with pytest.raises(FileExistsError), new_file(tmp_path / "b") as slow:
        with new_file(tmp_path / "b") as fast:
            fast.write(b"fast")
        slow.write(b"slow")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"b": "fast", "b.part": "other"}


def test_link_to_unmounted_disk_is_not_replaced(tmp_path):
    (tmp_path / "b").symlink_to("unmounted/b")
    with pytest.raises(FileExistsError), new_file(tmp_path / "b"):
        pass
    assert (tmp_path / "b").is_symlink()
