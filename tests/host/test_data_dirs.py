"""The data directory of ``--single`` depends only on the user."""

import os
import pwd
from types import SimpleNamespace

import pytest

from sidecar.host import data_dirs
from sidecar.host.data_dirs import SYSTEM_DATA_DIR, default_data_dirs

ANN, SERVICE, IMAGE, NAMELESS = 1000, 999, 10001, 123456


@pytest.fixture(autouse=True)
def users(tmp_path, monkeypatch):
    homes = {0: tmp_path, ANN: tmp_path, SERVICE: tmp_path, IMAGE: SYSTEM_DATA_DIR}
    monkeypatch.setattr(pwd, "getpwuid", lambda user: SimpleNamespace(pw_dir=str(homes[user])))
    monkeypatch.setattr(data_dirs, "find_owner", lambda _: SERVICE)
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / "other"))


@pytest.mark.parametrize("user", [0, SERVICE, IMAGE, NAMELESS])
def test_system_users_get_the_system_directory(user, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert default_data_dirs() == [SYSTEM_DATA_DIR]


def test_home_comes_from_the_user_database(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: ANN)
    assert default_data_dirs() == [tmp_path / ".local/state/tenure", SYSTEM_DATA_DIR]


def test_new_owner_keeps_the_data_at_home(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: SERVICE)
    (tmp_path / ".local/state/tenure").mkdir(parents=True)
    assert default_data_dirs()[0] == tmp_path / ".local/state/tenure"
