"""Every import path of every release still works. ``tenure/_base/aliases.py`` lists the paths that have moved."""

from __future__ import annotations

import ast
import dataclasses
import pickle
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import pytest
import tenure
from tenure import testing
from tenure._base.aliases import ALIASES
from tenure._base.stored_modules import CURRENT_MODULES
from tenure._durable.journal import entries
from tenure._inspection.codec.loaded_classes import find_loaded, reference_to

from chaos.sim import releases
from tests.client.base.released_names import list_public_names, read_names

PACKAGE = Path(tenure.__file__).parent

# Released names that have no equivalent today, with the reason.
REMOVED = {
    "environment:too_late": "importing the package no longer sets gRPC's fork support, so it cannot be too late",
    "run:LOOP_SLACK": "a synchronous run no longer waits for the event loop with a timeout of its own",
    "started:THREADS_KEPT": "threads are no longer collected in a list that needs pruning",
    "testing.runs:TIMEOUT_S": "a test run takes its default timeout from the job's specification",
}
# Older versions of grpcio-tools wrote these into each stub, for a version check that the stubs no longer make.
REMOVED_FROM_STUBS = {"GRPC_GENERATED_VERSION", "GRPC_VERSION"}
# Modules that cannot be imported without an optional package. Their source is read instead.
OPTIONAL = {
    "frameworks.langchain": "langchain",
    "frameworks.openai_agents": "agents",
    "frameworks.pydantic_ai": "pydantic_ai",
    "temporal": "temporalio",
}


def is_importable(module: str) -> bool:
    return module not in OPTIONAL or find_spec(OPTIONAL[module]) is not None


def read_source(module: str) -> str:
    return (PACKAGE / f"{module.replace('.', '/')}.py").read_text()


def is_forwarded(module: str, name: str) -> bool:
    target = ALIASES.get(f"{module}:{name}")
    forwards = read_source(module).endswith("\nforward_old_names(__name__)\n")
    return forwards and target is not None and has_name(*target.split(":"))


def has_name(module: str, name: str) -> bool:
    if not is_importable(module):
        return name in list_public_names(ast.parse(read_source(module))) or is_forwarded(module, name)
    return hasattr(import_module(f"tenure.{module}".rstrip(".")), name)


def run_python(program: str) -> None:
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=60)


@pytest.mark.gate
@pytest.mark.parametrize("release", releases.RELEASES)
def test_released_modules_and_names_can_be_imported(release: str) -> None:
    missing = []
    for module, released in read_names(release).modules.items():
        if module == "__main__":
            assert find_spec("tenure.__main__")
            continue
        if is_importable(module):
            import_module(f"tenure.{module}".rstrip("."))
        names = set(released) - (REMOVED_FROM_STUBS if module.startswith("v1.") else set())
        missing += [f"{module}:{name}" for name in sorted(names) if not has_name(module, name)]
    missing = [each for each in missing if each not in REMOVED]
    assert not missing, f"add rows to tenure/_base/aliases.py (see its docstring) for {missing}"


@pytest.mark.parametrize("release", releases.RELEASES)
def test_exported_classes_keep_their_public_methods(release: str) -> None:
    classes = read_names(release).classes
    assert "client:Client" in classes
    missing = []
    for path, methods in classes.items():
        module, _, name = path.partition(":")
        current = getattr(import_module(f"tenure.{module}"), name)
        missing += [f"{path}.{method}" for method in methods if not hasattr(current, method)]
    assert not missing


def test_released_attributes_of_a_run_can_be_assigned() -> None:
    values = {
        "interrupt_cause": "timeout",
        "interrupt_reason": "r",
        "interrupted_by_sidecar": True,
        "switch_id": "k1",
    }
    seen = {}

    def handler(run: tenure.SyncRun) -> None:
        for name, value in values.items():
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(run, name, value)
                seen[name] = getattr(run, name)

    testing.run(handler)
    assert seen == values


def test_alias_table_is_sorted_and_maps_old_paths_to_current() -> None:
    assert list(ALIASES) == sorted(ALIASES, key=lambda old: old.split(":"))
    released = {module for release in releases.RELEASES for module in read_names(release).modules}
    for old, new in ALIASES.items():
        old_module, _, old_name = old.partition(":")
        new_module, _, new_name = new.partition(":")
        assert old_module in released, old
        current = import_module(f"tenure.{new_module}")
        assert "__file__" in vars(current), f"{new} is an alias itself"
        if not is_importable(old_module):
            assert is_forwarded(old_module, old_name), old
        elif old_name:
            assert getattr(import_module(f"tenure.{old_module}"), old_name) is vars(current)[new_name], old
        else:
            assert "__file__" not in vars(import_module(f"tenure.{old_module}")), f"{old} still exists"


def test_the_removed_names_are_really_gone() -> None:
    assert not [each for each in REMOVED if has_name(*each.split(":"))]


@pytest.mark.process
@pytest.mark.parametrize(
    "program",
    [
        "import tenure.connection; tenure.connection.Connection",
        "from tenure.session import Session",
        "from tenure import work; work.LEFT_S",
        "import tenure; tenure.home.current",
        "from tenure.work import *; LEFT_S",
        "from tenure.environment import FORK_SUPPORT",
        "from tenure import *; Agent; assert 'work' not in dir()",
    ],
)
def test_old_paths_work_as_the_first_import_of_a_process(program: str) -> None:
    run_python(program)


@pytest.mark.process
def test_importing_package_does_not_load_alias_table() -> None:
    run_python("import sys, tenure; assert 'tenure._base.aliases' not in sys.modules")


@pytest.mark.parametrize("old", ["home:EXIT_TIMEOUT_S", "work:LEFT_S", "sync:EXIT_TIMEOUT"])
def test_patching_an_old_path_changes_the_current_module(old: str, monkeypatch: pytest.MonkeyPatch) -> None:
    old_module, _, old_name = old.partition(":")
    module, _, name = ALIASES.get(old, f"{ALIASES.get(old_module)}:{old_name}").partition(":")
    current = vars(import_module(f"tenure.{module}"))
    before = current[name]
    with mock.patch(f"tenure.{old_module}.{old_name}", 123):
        assert current[name] == 123
    assert current[name] == before
    monkeypatch.setattr(f"tenure.{old_module}.{old_name}", 456)
    assert current[name] == 456
    monkeypatch.undo()
    assert current[name] == before


def test_a_pickle_can_name_an_old_module() -> None:
    from tenure._session.connection.session import Session

    assert pickle.loads(b"ctenure.session\nSession\n.") is Session  # noqa: S301


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("tenure._effects.doubts", "EffectInDoubt"),
        ("tenure._jobs.approvals", "ApprovalRequest"),
        ("tenure.errors", "LeaseLost"),
        ("tenure.jobs", "JobInfo"),
        ("tenure.usage", "Cost"),
        ("tenure.run", "NotNow"),
        ("tenure.run", "Permanent"),
        ("tenure.run", "Retry"),
    ],
)
def test_moved_class_keeps_its_stored_path(module: str, name: str) -> None:
    moved = getattr(tenure, name)
    import_module(module)
    assert reference_to(moved) == (module, name)
    assert find_loaded(module, name) is moved
    assert pickle.loads(f"c{module}\n{name}\n.".encode()) is moved  # noqa: S301


@pytest.mark.parametrize(("stored", "current"), CURRENT_MODULES.items())
def test_stored_module_forwards_to_its_current_file(stored: str, current: str) -> None:
    assert import_module(stored).__all__ == import_module(current).__all__


@pytest.mark.parametrize(
    ("stored", "current", "name"),
    [
        ("tenure._extensions.providers.body_errors", "tenure._models.providers.body_errors", "BodyError"),
        ("tenure._extensions.commands.child", "tenure._jobs.commands.child", "NotStarted"),
        ("tenure._providers.errors", "tenure._jobs.library_errors.provider_errors", "Verdict"),
        ("tenure._base.codec.encoder", "tenure._inspection.codec.encoder", "Unsupported"),
        ("tenure._base.codec.error_decoder", "tenure._inspection.codec.error_decoder", "Omitted"),
        ("tenure._base.codec.stand_in", "tenure._inspection.codec.stand_in", "StandIn"),
        ("tenure._base.lazy_values", "tenure._inspection.databases.lazy_values", "NotLoadable"),
        ("tenure._replay.changes.handles", "tenure._inspection.changes.handles", "Handle"),
        ("tenure._replay.databases.uncommitted_writes", "tenure._inspection.databases.uncommitted_writes", "_Writes"),
        ("tenure._replay.identity.hashing", "tenure._inspection.identity.hashing", "Hash"),
        ("tenure._replay.library_errors.verdicts", "tenure._inspection.library_errors.verdicts", "Verdict"),
    ],
)
def test_private_class_keeps_its_stored_path(stored: str, current: str, name: str) -> None:
    moved = getattr(import_module(current), name)
    assert reference_to(moved) == (stored, name)
    assert find_loaded(stored, name) is moved


@pytest.mark.parametrize(
    ("module", "name"), [("stand_in", "StandIn"), ("stand_in", "Stored"), ("error_decoder", "Omitted")]
)
def test_part_of_a_replayed_value_keeps_its_pickled_path(module: str, name: str) -> None:
    moved = getattr(import_module(f"tenure._inspection.codec.{module}"), name)
    released = f"ctenure._durable.codec.{module}\n{name}\n".encode()
    assert pickle.dumps(moved, protocol=0).startswith(released)
    assert pickle.loads(released + b".") is moved  # noqa: S301


@pytest.mark.process
def test_stored_public_class_is_found_before_its_first_use() -> None:
    finder = "from tenure._inspection.codec.loaded_classes import ClassFinder"
    run_python(f"{finder}; assert ClassFinder(None).find(('tenure.usage', 'Price'))")


def test_patching_a_re_exporting_module_changes_the_client() -> None:
    with mock.patch("tenure.client.IN_FLIGHT_MAX", 3), pytest.raises(ValueError, match="1 to 3"):
        tenure.connect(in_flight_max=4)


@pytest.mark.process
def test_patch_of_a_module_does_not_stay_in_the_package() -> None:
    patch = "with mock.patch('tenure.clock.now'): tenure.now"
    run_python(
        f"import tenure\nfrom unittest import mock\ntenure.Agent\n{patch}\nassert tenure.now is tenure.clock.now"
    )


def test_unknown_modules_and_names_still_fail() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("tenure.no_such_module")
    for module in ("tenure", "tenure.work", "tenure.sync"):
        assert not hasattr(import_module(module), "no_such_name")


def test_package_lists_only_public_names() -> None:
    assert {*tenure.__all__, "testing"} < set(dir(tenure))
    for name in set(dir(tenure)) - {*tenure.__all__, "__version__"}:
        assert not name.startswith("_")
        assert getattr(tenure, name) is import_module(f"tenure.{name}")


def test_public_modules_list_only_their_exports() -> None:
    files = (each.relative_to(PACKAGE).with_suffix("") for each in PACKAGE.rglob("*.py"))
    names = {".".join(each.parts).removesuffix(".__init__") for each in files}
    public = {name for name in names if "._" not in f".{name}" and not name.startswith("v1")}
    # Two of these import nothing, and pytest finds the plugin's fixtures with `dir`.
    for name in filter(is_importable, public - {"frameworks", "version", "testing.plugin"}):
        module = import_module(f"tenure.{name}")
        assert dir(module) == sorted(module.__all__), name


def test_journal_keeps_its_released_field_names() -> None:
    released = {
        "Entry": "label group call number inside after task site handling timed_out elapsed_ms bare request answered "
        "token started ended outcome error changes failed_token duration_ms doubt bound owed uncaught "
        "after_errors asked_token job_scope",
        "StoppedCall": "token call",
        "Answer": "call stands_for token cleared",
        "Page": "token concurrent uncounted effects entries withheld stopped_before answers bypassed",
    }
    for name, stored in released.items():
        assert set(stored.split()) <= {each.name for each in dataclasses.fields(getattr(entries, name))}
