"""Settings: one name in three places, and every mistake said at once."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.config import checks
from sidecar.config.loading import ConfigError, Loaded, effective, load
from sidecar.config.settings import DEFAULT_SOCKET, SETTINGS, Settings
from sidecar.config.values import is_loopback, split_address
from sidecar.core.commands import Limits
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED


@pytest.fixture(autouse=True)
def no_settings_around(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in list(os.environ):
        if name.startswith("TENURE_"):
            monkeypatch.delenv(name)
    yield


@pytest.fixture
def writable_default_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the check of the default sockets' directory, to which only root can write."""
    check = checks._check_directory

    def check_others(found, name, directory):
        if directory != Path(DEFAULT_SOCKET).parent:
            check(found, name, directory)

    monkeypatch.setattr(checks, "_check_directory", check_others)


def flags(tmp_path: Path, **changes: object) -> dict[str, object]:
    return {
        "node_id": "n1",
        "cluster_id": "c1",
        "peers": "n1=127.0.0.1:7001",
        "data_dir": str(tmp_path / "data"),
        "socket": str(tmp_path / "t.sock"),
        **changes,
    }


def three(tmp_path: Path, **changes: object) -> dict[str, object]:
    peers = "n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003"
    return flags(tmp_path, **{"peers": peers, "insecure": True, **changes})


def wrong(**given: object) -> dict[str, str]:
    """Setting -> its line, of what is refused."""
    with pytest.raises(ConfigError) as caught:
        load(given)
    return {problem.setting: str(problem) for problem in caught.value.problems}


def test_flags_win_over_environment_over_file_over_defaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "tenure.toml"
    file.write_text('heartbeat_ms = 60\nelection_min_ms = 400\ntenants = ["a", "b"]\nlog_level = "debug"\n')
    monkeypatch.setenv("TENURE_CONFIG", str(file))
    monkeypatch.setenv("TENURE_HEARTBEAT_MS", "70")
    monkeypatch.setenv("TENURE_ELECTION_MIN_MS", "500")
    loaded = load(flags(tmp_path, heartbeat_ms="80", log_format=None))
    assert loaded.file == file
    settings = loaded.settings
    assert (settings.heartbeat_ms, settings.election_min_ms, settings.election_max_ms) == (80, 500, 1_600)
    assert settings.tenants == ("a", "b") and settings.log_level == "debug"
    sources = {row.setting: row.source for row in effective(loaded)}
    assert [sources[name] for name in ("heartbeat_ms", "election_min_ms", "tenants", "log_format")] == [
        "flag",
        "environment",
        "file",
        "default",
    ]


def test_effective_settings_round_trip_through_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = load(three(tmp_path, tenants="a,b", socket_mode="0600", require_deadline="false"))
    for row in effective(loaded):
        if row.value != "(none)":
            monkeypatch.setenv(row.variable, row.value)
    assert load().settings == loaded.settings


def test_all_invalid_settings_are_reported_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "tenure.toml"
    file.write_text('snapshot_entries = "many"\nhartbeat_ms = 5\n')
    monkeypatch.setenv("TENURE_LOG_LEVEL", "loud")
    monkeypatch.setenv("TENURE_NODE_IDX", "n1")
    given = flags(tmp_path, node_id="n9", peers="n1=127.0.0.1:7001,n2=127.0.0.1:7001", tenants="a b", colour="red")
    with pytest.raises(ConfigError) as caught:
        load(given, file)
    text = str(caught.value)
    for expected in (
        "key snapshot_entries (file) is many: must be a whole number from 100 to 10000000",
        "key hartbeat_ms (file) is 5: there is no such setting; did you mean heartbeat_ms?",
        "TENURE_LOG_LEVEL (environment) is loud: must be one of debug, info, warning, error",
        "TENURE_NODE_IDX (environment) is n1: there is no such setting; did you mean TENURE_NODE_ID?",
        "--colour (flag) is red: there is no such setting",
        "--tenants (flag) is a b: each tenant must be",
        "must name 1, 3, 5 or 7 nodes, not 2",
        "must give each node a different address",
        "must include this node, n9",
        "peer_tls_cert is (none): must be given (or insecure = true, on loopback only) (set TENURE_PEER_TLS_CERT,",
    ):
        assert expected in text, text
    assert text.startswith(f"{len(caught.value.problems)} settings are wrong:")


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("node_id", "", "must be given"),
        ("node_id", "a/b", "must be 1 to 64 letters"),
        ("cluster_id", "x" * 65, "must be 1 to 64 letters"),
        ("peers", "n1", "must be a list like"),
        ("peers", "n1=127.0.0.1:1,n1=127.0.0.1:2", "names the node n1 twice"),
        ("peers", "n1=127.0.0.1:0", "needs a port"),
        ("peers", "n1=127.0.0.1:70000", "must be host:port"),
        ("peers", "n1=::1:70", "must be host:port"),
        ("heartbeat_ms", "0", "from 10 to 10000"),
        ("heartbeat_ms", "10.5", "from 10 to 10000"),
        ("heartbeat_ms", "", "from 10 to 10000"),
        ("election_min_ms", "300", "must be more than 3 * heartbeat_ms = 300"),
        ("election_max_ms", "800", "must be more than election_min_ms = 800"),
        ("renewal_window_ms", "900", "must be at most election_min_ms = 800"),
        ("shed_lag_ms", "800", "must be less than election_min_ms"),
        ("bootstrap", "maybe", "must be true or false"),
        ("log_format", "xml", "must be one of json, console"),
        ("socket_mode", "rw", "must be an octal mode"),
        ("socket_group", "no-such-group", "must be a group that exists on this machine"),
        ("socket", "", "must be given, or grpc_listen"),
        ("socket", "t.sock", "must be an absolute path"),
        ("socket", "/tmp/" + "x" * 100, "must be at most 100 bytes long"),
        ("tenants", "", "must name at least one tenant"),
        ("grpc_listen", "127.0.0.1", "must be host:port"),
        ("grpc_listen", "127.0.0.1:5", "or insecure = true on loopback"),
        ("grpc_listen", "0.0.0.0:5", "plaintext is for loopback only"),
        ("grpc_tls_client_ca", "/does/not/exist", "must be a file that this user can read"),
        ("limits_request_retention_min_ms", "400000", "must be at most limits_request_retention_ms = 300000"),
        ("data_dir", "/dev/null/data", "is not a directory"),
    ],
)
def test_invalid_setting_is_reported_by_name(tmp_path: Path, name: str, value: str, expected: str) -> None:
    found = wrong(**flags(tmp_path, **{name: value}))
    assert expected in found[name]


def test_plaintext_between_peers_is_for_loopback_only(tmp_path: Path) -> None:
    assert load(three(tmp_path)).settings.peers_plaintext
    away = three(tmp_path, peers="n1=10.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003")
    assert "the address of n1 is 10.0.0.1:7001" in wrong(**away)["insecure"]
    assert "must be a loopback address" in wrong(**three(tmp_path, peer_listen="0.0.0.0:7001"))["peer_listen"]


def test_a_single_node_needs_no_certificates(tmp_path: Path) -> None:
    assert load(flags(tmp_path)).settings.peer_ids == ()


def test_unrelated_tenure_variables_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "TENURE_ADDRESS",
        "TENURE_TENANT",
        "TENURE_FENCING_TOKEN",
        "TENURE_SERVICE_HOST",
        "TENURE_SERVICE_PORT_GRPC",
        "TENURE_PORT",
        "TENURE_PORT_8321_TCP",
        "TENURE_PORT_8321_TCP_ADDR",
        "TENURE_PEERS_SERVICE_HOST",
        "TENURE_0_PORT_7001_TCP_PROTO",
    ):
        monkeypatch.setenv(name, "tcp://10.0.0.1:8321")
    load(flags(tmp_path))
    monkeypatch.setenv("TENURE_HTTP_PORTS", "1")
    assert set(wrong(**flags(tmp_path))) == {"http_ports"}


@pytest.mark.parametrize("content", ["heartbeat_ms = ", "\xff", None])
def test_unreadable_config_file_is_reported(tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "tenure.toml"
    if content is not None:
        file.write_bytes(content.encode("latin-1"))
    with pytest.raises(ConfigError) as caught:
        load(flags(tmp_path), file)
    assert str(file) in str(caught.value) and "TOML" in str(caught.value)


def test_limit_settings_match_state_machine_limits() -> None:
    raised = {"starts_per_second_max": 2_000, "step_bytes_max": 384 << 20}
    raised |= {"live_records_max": 1_500_000, "live_record_bytes_max": 600_000_000, "waiters_max": 500_000}
    raised |= {"records_max": 1 << 40, "record_bytes_max": 1 << 40}
    assert Settings().limits == Limits(**raised)
    named = {name.removeprefix("limits_") for name in SETTINGS if name.startswith("limits_")}
    assert set(Limits.__struct_fields__) ^ named == {
        "live_records_max",
        "live_record_bytes_max",
        "record_disk_bytes_max",
        "elections_max",
        "checkpoint_bytes_max",
        "memory_bytes_max",
    }
    assert Settings(limits_records_max=9_000_000).limits.live_records_max == 9_000_000
    assert Settings(limits_sessions_max=7).limits == Limits(sessions_max=7, **raised)


def test_every_setting_is_described_and_has_no_secret() -> None:
    rows = effective(Loaded(Settings(), {}))
    assert len(rows) == len(SETTINGS) and all(row.description for row in rows)
    assert not [row for row in rows if "password" in row.setting or "secret" in row.setting]


def test_addresses_are_split_and_loopback_is_detected() -> None:
    assert split_address("[::1]:80") == ("::1", 80)
    assert split_address("host.example:0") == ("host.example", 0)
    assert [is_loopback(host) for host in ("127.0.0.9", "::1", "localhost", "10.0.0.1", "n1")] == [True] * 3 + [
        False
    ] * 2


QUOTED = {
    "data_dir": "/var/lib/tenure",
    "node_id": "n1",
    "log_format": "json",
    "heartbeat_ms": "60",
    "socket": "/x.sock",
}


@pytest.mark.parametrize("name", QUOTED)
def test_stray_quotes_and_whitespace_are_rejected(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    value = QUOTED[name]
    for written, said in (
        (f'"{value}"', "not be quoted"), (f"'{value}'", "not be quoted"), (f"“{value}”", "not be quoted"),
        (f"{value}\r", "Windows line endings"), (f" {value}", "start or end with whitespace"),
    ):  # fmt: skip
        given = flags(tmp_path)
        given.pop(name, None)
        monkeypatch.setenv(f"TENURE_{name.upper()}", written)
        found = wrong(**given)
        assert said in found[name] and list(found) == [name], found


def test_unexpanded_tilde_in_path_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "only a shell expands ~" in wrong(**flags(tmp_path, data_dir="~/tenure"))["data_dir"]
    for path in ("~/tenure", "data"):
        assert "socket" in wrong(**flags(tmp_path, socket=path))
    monkeypatch.chdir(tmp_path)
    assert load(flags(tmp_path, data_dir="data")).settings.data_dir == Path("data"), "as in release 0.1.0"
    assert "only a shell" in wrong(**three(tmp_path, peer_tls_cert="~/n1.pem"))["peer_tls_cert"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_config_file_is_read_in_any_encoding(encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "tenure.toml"
    text = f'node_id = "n1"\r\ncluster_id = "büro-1"\r\npeers = "n1=127.0.0.1:7001"\r\ndata_dir = "{tmp_path}"\r\n'
    file.write_bytes(text.replace("ü", "u").encode(encoding))
    assert load({"socket": str(tmp_path / "s")}, file).settings.cluster_id == "buro-1"


def test_unreadable_file_causes_no_missing_setting_errors(tmp_path: Path) -> None:
    file = tmp_path / "tenure.toml"
    for content, said in (
        ("\nnode_id = “n1”".encode(), "at line 2, column 11); in line 2 it has “ (U+201C)"),
        (b"a = 1\na = 2\n", "Cannot overwrite a value (at line 2"),
        ("a = 1\ncluster_id = 'büro'".encode("cp1252"), "line 2 is not UTF-8"),
    ):
        file.write_bytes(content)
        with pytest.raises(ConfigError) as caught:
            load({"socket": str(tmp_path / "s"), "data_dir": str(tmp_path)}, file)
        assert [problem.setting for problem in caught.value.problems] == ["config"]
        assert said in str(caught.value)


@given(host=st.text(alphabet="an1.-:[]% é", max_size=12), port=st.text(alphabet="0123456789 ٣", max_size=6))
def test_address_without_valid_host_and_port_is_rejected(host: str, port: str) -> None:
    try:
        found, number = split_address(f"{host}:{port}")
    except ValueError as error:
        assert "must be host:port" in str(error)
        return
    assert found and 0 <= number <= 65_535 and not any(character.isspace() for character in found)
    assert host in (found, f"[{found}]") and number == int(port)
    assert ":" not in found or host.startswith("[")


@pytest.mark.gate
@given(nodes=st.dictionaries(st.from_regex(r"[a-z][a-z0-9-]{0,5}", fullmatch=True), st.integers(1, 65_535), max_size=7))
def test_peers_setting_round_trips(nodes: dict[str, int]) -> None:
    peers = {node: f"10.0.0.1:{port}" for node, port in nodes.items()}
    written = " , ".join(f"{node}={address}" for node, address in peers.items())
    assert Settings(peers=written).peers == peers  # type: ignore[arg-type]


# ---- the ways in -----------------------------------------------------------------------------------------------------


def test_new_installations_have_two_sockets(tmp_path: Path) -> None:
    given = flags(tmp_path)
    del given["socket"]
    settings = load(given | {"agent_socket": str(tmp_path / "a")}).settings
    assert (settings.socket, settings.operator_socket) == ("", str(tmp_path / "data" / "operator.sock"))
    assert settings.grpc_default_role == "none"


def test_single_socket_setting_keeps_its_meaning(tmp_path: Path) -> None:
    """One socket, and a TCP port that asks for no role."""
    settings = load(flags(tmp_path, grpc_listen="127.0.0.1:1", insecure=True)).settings
    assert (settings.agent_socket, settings.operator_socket, settings.grpc_default_role) == ("", "", "admin")
    both = flags(tmp_path, agent_socket=str(tmp_path / "a"), operator_socket=str(tmp_path / "o"))
    assert load(both).settings.grpc_default_role == "none"


@pytest.mark.usefixtures("writable_default_sockets")
def test_directory_of_first_release_gets_separate_sockets(tmp_path: Path) -> None:
    (tmp_path / "log.sqlite3").touch()  # Release 0.1.0 wrote no marker beside it.
    settings = load(flags(tmp_path, data_dir=str(tmp_path), socket=None)).settings
    assert (settings.socket, settings.agent_socket) == ("", DEFAULT_SOCKET)
    assert (settings.operator_socket, settings.grpc_default_role) == (str(tmp_path / "operator.sock"), "none")


@pytest.mark.parametrize("level", range(1, OLDEST_SERVED))
def test_level_cap_below_the_floor_is_rejected(tmp_path: Path, level: int) -> None:
    with pytest.raises(ConfigError, match=r"feature-level-max.*must be 0 or at least 10.*docs/operate/upgrade\.md"):
        load(flags(tmp_path, feature_level_max=level))


@pytest.mark.parametrize("level", [0, OLDEST_SERVED, LEVEL + 1])
def test_level_cap_from_the_floor_is_accepted(tmp_path: Path, level: int) -> None:
    assert load(flags(tmp_path, feature_level_max=level)).settings.feature_level_max == level


@pytest.mark.parametrize(
    ("changes", "port"),
    [
        ({}, 8322),
        ({"peers": "n1=a.test:7070,n2=b.test:7070,n3=c.test:7070"}, 8322),
        ({"peers": "n1=a.test:7070,n2=a.test:7071,n3=c.test:7070"}, 0),
        ({"peers": "n1=127.0.0.1:7070,n2=127.0.0.2:7070,n3=127.0.0.3:7070"}, 0),
        ({"peers": "n1=127.0.0.1:8322"}, 0),
        ({"http_listen": "0.0.0.0:8322"}, 0),
        ({"peers": "n1=a.test:7070,n2=a.test:7071,n3=c.test:7070", "page_listen": "127.0.0.1:8322"}, 8322),
    ],
)
def test_the_dashboard_avoids_a_port_that_a_node_may_need(
    tmp_path: Path, changes: dict[str, object], port: int
) -> None:
    (tmp_path / "pem").touch()
    tls = dict.fromkeys(("peer_tls_cert", "peer_tls_key", "peer_tls_ca"), str(tmp_path / "pem"))
    assert load(flags(tmp_path, **tls, **changes)).settings.page_listen == f"127.0.0.1:{port}"


def test_clients_without_certificate_need_explicit_default_role(tmp_path: Path) -> None:
    new: dict[str, object] = {"socket": "", "agent_socket": str(tmp_path / "a"), "insecure": True}
    given = flags(tmp_path, grpc_listen="127.0.0.1:1", **new)
    assert "grpc_default_role" in wrong(**given)["grpc_tls_client_ca"]
    assert load(given | {"grpc_default_role": "agent"}).settings.grpc_default_role == "agent"


def test_sockets_must_have_different_paths(tmp_path: Path) -> None:
    same = str(tmp_path / "s")
    assert "must differ from agent_socket" in wrong(**flags(tmp_path, socket=same, agent_socket=same))["socket"]
    given = flags(tmp_path, socket="", agent_socket=same, agent_tenant="x")
    assert "must be one of tenants: default" in wrong(**given)["agent_tenant"]


@pytest.mark.parametrize(
    ("name", "meant", "spellings", "refused"),
    [
        ("bootstrap", True, ("1", "TRUE", "t", "Yes", "y", "on", 1, 1.0), ("", "2", "ja", 2, [])),
        ("require_deadline", False, ("0", "False", "f", "NO", "n", "off", 0), ("none", {})),
        ("queue_max", 1_000, ("1000", "1_000", "+1000", "01000", "1000.00", 1e3), ("1e3", "1,000", "١٢", 1.5, 1e999)),
        ("socket_mode", 0o640, ("640", "0640", 0o640, 640), ("0o640", "888", 1.5, [])),
        ("socket_mode", 0o777, (0o777, 777), ()),
        ("socket_mode", 0o1777, (0o1777,), ()),
        ("page_hosts", ("a", "b"), ("a, b,", ["a", "b"]), (1, ["a", 1], {"a": "b"})),
        ("peers", {"n1": "h:1"}, ("n1=h:1", {"n1": "h:1"}), (["n1=h:1"], {"n1": 1})),
        ("page_url", "https://a/b", ("https://a/b", "https://a/b/"), ("a.example", "https://a/#b", "https://u@a", 1)),
        ("hooks_key", None, ("",), (0, False, [])),
        ("log_level", "error", ("error", "ERROR"), ("errors", 1, [])),
    ],
)
def test_equivalent_value_spellings_are_accepted(tmp_path, name, meant, spellings, refused):
    for value in spellings:
        assert repr(getattr(load(flags(tmp_path, **{name: value})).settings, name)) == repr(meant)
    for value in refused:
        assert ": must be " in wrong(**flags(tmp_path, **{name: value}))[name]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("peers", "n1=127.0.0.1:7070"),
        ("peers", "n1=a:1,n2=b:1,n3=c:1"),
        ("join", "a:1"),
        ("peer_listen", "127.0.0.1:7070"),
        ("peer_tls_ca", "ca.pem"),
        ("bootstrap", False),
        ("insecure", True),
        ("socket", "/x.sock"),
        ("data_dir", "data"),
        ("data_dir", ""),
    ],
)
def test_single_rejects_conflicting_settings(name: str, value: object, tmp_path: Path) -> None:
    found = wrong(**{"single": True, "data_dir": str(tmp_path), name: value})
    assert list(found) == [name] and "--single" in found[name]


def test_single_keeps_two_sockets_on_unmarked_data(tmp_path: Path) -> None:
    (tmp_path / "log.sqlite3").touch()
    settings = load({"single": "true", "data_dir": str(tmp_path)}).settings
    sockets = (settings.socket, settings.agent_socket, settings.operator_socket)
    assert sockets == ("", f"{tmp_path}/tenure.sock", f"{tmp_path}/operator.sock")


@pytest.mark.parametrize("source", ["file", "environment", "flag"])
@pytest.mark.parametrize(
    ("name", "word"),
    [("log_level", "DEBUG"), ("log_format", "Console"), ("grpc_default_role", "VIEWER"), ("otlp_endpoint", "ENV")],
)
def test_fixed_words_may_have_any_case(
    name: str, word: str, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "tenure.toml"
    file.write_text(f'{name} = "{word}"' if source == "file" else "")
    monkeypatch.setenv("TENURE_CONFIG", str(file))
    if source == "environment":
        monkeypatch.setenv(f"TENURE_{name.upper()}", word)
    loaded = load(flags(tmp_path, **({name: word} if source == "flag" else {})))
    assert getattr(loaded.settings, name) == word.lower()
