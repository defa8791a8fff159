"""The structure of the project, checked: who may import whom, what must not appear, and that no module lies dead."""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import json
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from tenure.version import __version__

from scripts.source_files import list_source_files
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Part

pytestmark = pytest.mark.gate

ROOT = Path(__file__).resolve().parent.parent
CLIENT = ROOT / "clients" / "python" / "src"

# Each of these may import only itself and those before it.
CORE_LAYERS = [
    *(f"sidecar.core.{name}" for name in ("kernel", "coordination", "jobs")),
    *(f"sidecar.core.extensions.{name}" for name in ("budgets", "notifications", "approvals", "access")),
]
# A module of the left side may import modules of ours only if one of the right side's prefixes fits.
# The first rule whose left side fits is the one that counts.
ALLOWED: list[tuple[str, tuple[str, ...]]] = [
    ("tenure", ("tenure",)),
    *((layer, tuple(CORE_LAYERS[: number + 1])) for number, layer in enumerate(CORE_LAYERS)),
    ("sidecar.core.extensions", (*CORE_LAYERS, "sidecar.core.extensions")),
    ("sidecar.core.legacy", (*CORE_LAYERS[:3], "sidecar.core.legacy")),
    (
        "sidecar.core.machine",
        (*CORE_LAYERS[:3], *(f"sidecar.core.{each}" for each in ["commands", "legacy", "reads", "wiring"])),
    ),
    ("sidecar.core", ("sidecar.core",)),
    ("sidecar.consensus", ("sidecar.consensus", "sidecar.host_lookups", "sidecar.lock_files")),
    (
        "sidecar.config",
        ("sidecar.config", "sidecar.core", "sidecar.data_dirs", "sidecar.text.decoding", "sidecar.text.packages"),
    ),
    ("sidecar.tls", ("sidecar.tls", "sidecar.text.certificates")),
    ("sidecar.observability", ("sidecar.observability", "tenure._base.escaping")),
    ("sidecar.proposer", ("sidecar.core", "sidecar.consensus", "sidecar.proposer")),
    ("sidecar.stop_signals", ("tenure._base.stop_window",)),
    ("sidecar.stream_quotas", ("sidecar.core",)),
    ("sidecar.watch", ("sidecar.core", "sidecar.proposer", "sidecar.stream_quotas")),
    (
        "sidecar.runtime",
        (
            "sidecar.config",
            "sidecar.consensus",
            "sidecar.core",
            "sidecar.proposer",
            "sidecar.duties",
            "sidecar.watch",
            "sidecar.observability",
            "sidecar.version",
        ),
    ),
    (
        "sidecar.services.calls",  # what resources share knows no resource
        (
            "tenure.v1",
            "sidecar.core",
            "sidecar.proposer",
            "sidecar.runtime",
            "sidecar.services.calls",
            "sidecar.link_tokens",
            "sidecar.stream_quotas",
            "sidecar.text.redacted",
            "sidecar.version",
        ),
    ),
    (
        "sidecar.services.members",  # its changes go to the node itself, and name ids and addresses as settings do
        (
            "tenure.v1",
            "sidecar.config",
            "sidecar.consensus.changes",
            "sidecar.consensus.messages",
            "sidecar.core",
            "sidecar.proposer",
            "sidecar.runtime",
            "sidecar.services",
        ),
    ),
    (
        "sidecar.services",
        (
            "tenure.v1",
            "tenure._durable.codec.credentials",
            "sidecar.core",
            "sidecar.consensus.ports",
            "sidecar.duties.levels",
            "sidecar.duties.approval_links",
            "sidecar.duties.formats",
            "sidecar.duties.host_warnings",
            "sidecar.duties.vitals",
            "sidecar.duties.webhook_urls",
            "sidecar.duties.webhooks",
            "sidecar.link_tokens",
            "sidecar.proposer",
            "sidecar.scheduling",
            "sidecar.watch",
            "sidecar.runtime",
            "sidecar.services",
            "sidecar.story",
            "sidecar.text.brief_errors",
            "sidecar.text.display",
            "sidecar.text.durations",
            "sidecar.text.elections",
            "sidecar.text.replicas",
            "sidecar.text.money",
            "sidecar.text.reasons",
            "sidecar.text.sentences",
            "sidecar.text.warnings",
            "sidecar.stream_quotas",
            "sidecar.text.redacted",
            "sidecar.observability",
            "sidecar.version",
        ),
    ),
    ("sidecar.web", ("tenure.v1", "sidecar.core", "sidecar.observability", "sidecar.services", "sidecar.web")),
    ("sidecar.scheduling", ("sidecar.core", "sidecar.scheduling", "sidecar.text.durations")),
    (
        "sidecar.duties",
        (
            "sidecar.host_lookups",
            "sidecar.core",
            "sidecar.consensus.ports",
            "sidecar.consensus.versions",
            "sidecar.proposer",
            "sidecar.scheduling",
            "sidecar.duties",
            "sidecar.tls.https",
            "sidecar.text.certificates",
            "sidecar.text.elections",
            "sidecar.text.money",
            "sidecar.text.reasons",
            "sidecar.text.sentences",
            "sidecar.text.warnings",
        ),
    ),
    (
        "sidecar.server",
        (
            "tenure._base.socket_id",
            "tenure.v1",
            "sidecar.clock",
            "sidecar.config",
            "sidecar.consensus",
            "sidecar.core",
            "sidecar.duties",
            "sidecar.host_lookups",
            "sidecar.lock_files",
            "sidecar.observability",
            "sidecar.proposer",
            "sidecar.runtime",
            "sidecar.scheduling",
            "sidecar.server",
            "sidecar.services",
            "sidecar.stop_signals",
            "sidecar.tls.contexts",
            "sidecar.web",
            "sidecar.version",
            "sidecar.watch",
        ),
    ),
    (
        "sidecar.relay",  # no state machine and no log
        (
            "tenure._session.connection.addresses",
            "tenure.v1",
            "sidecar.config",
            "sidecar.observability.logs",
            "sidecar.relay",
            "sidecar.server.cert_reload",
            "sidecar.server.listeners",
            "sidecar.server.systemd",
            "sidecar.services.calls.disconnects",
            "sidecar.services.calls.rejection",
            "sidecar.services.calls.wire",
            "sidecar.stop_signals",
            "sidecar.tls.contexts",
            "sidecar.version",
            "sidecar.web.health",
        ),
    ),
    (
        "sidecar.text",
        (
            "tenure.v1.cluster_pb2",
            "tenure.v1.overview_pb2",
            "sidecar.text",
            "sidecar.core.jobs.reasons",
            "sidecar.core.kernel.costs",
            "tenure._base.escaping",
            "tenure._durable.codec.credentials",
        ),
    ),
    (
        "sidecar.story",
        ("tenure.v1", "sidecar.core.jobs.reasons", "sidecar.core.kernel.field_bounds", "sidecar.story", "sidecar.text"),
    ),
    (
        "sidecar.files",
        (
            "tenure.v1",
            "sidecar.core.kernel.costs",
            "sidecar.core.extensions.budgets.specification",
            "sidecar.core.jobs.specification",
            "sidecar.scheduling",
            "sidecar.services",
            "sidecar.text",
            "sidecar.files",
        ),
    ),
    (
        "sidecar.migrate",
        (
            "tenure.v1",
            "sidecar.core",
            "sidecar.files",
            "sidecar.migrate",
            "sidecar.scheduling",
            "sidecar.services",
            "sidecar.text",
        ),
    ),
    (
        "sidecar.dev",
        (
            "sidecar.link_tokens",
            "tenure",
            "sidecar.tls.issue",
            "sidecar.files",
            "sidecar.lock_files",
            "sidecar.text",
            "sidecar.story.statuses",
            "sidecar.dev",
            "sidecar.stop_signals",
            "sidecar.core.kernel.levels",
            "sidecar.core.jobs.reasons",
        ),
    ),
    ("sidecar", ("sidecar", "tenure")),
    ("examples", ("tenure", "examples")),
    ("chaos", ("chaos", "sidecar", "tenure", "examples")),
    ("bench", ("bench", "sidecar", "tenure")),
]
OURS = ("sidecar", "tenure", "chaos", "bench", "examples", "tests")
PURE = {
    "__future__", "abc", "collections", "enum", "functools", "hashlib", "heapq", "itertools", "operator", "typing",
    "bisect", "zlib", "types", "struct", "msgspec",
}  # fmt: skip


def modules() -> Iterator[tuple[str, Path]]:
    """Every module of ours that is not a test and not generated, by dotted name."""
    for folder in ("sidecar", "chaos", "bench", "examples"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            if "node_modules" not in path.parts:
                yield dotted(path, ROOT), path
    for path in sorted((CLIENT / "tenure").rglob("*.py")):
        if path.parent.name != "v1":
            yield dotted(path, CLIENT), path


def dotted(path: Path, base: Path) -> str:
    parts = path.relative_to(base).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


source_files = functools.cache(list_source_files)


@functools.cache
def nodes_of(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text())))


@pytest.fixture(scope="module", autouse=True)
def free_syntax_trees() -> Iterator[None]:
    yield
    nodes_of.cache_clear()


@functools.cache
def imports(path: Path) -> set[str]:
    """Dotted names that a file imports, wherever in the file; `from a import b` counts as both a and a.b."""
    found: set[str] = set()
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            found.add(node.module or "")
            found.update(f"{node.module}.{alias.name}" for alias in node.names)
    return found


def fits(name: str, prefix: str) -> bool:
    return name == prefix or name.startswith(prefix + ".")


@pytest.mark.parametrize(("name", "path"), [pytest.param(n, p, id=n) for n, p in modules()])
def test_imports_point_one_way(name: str, path: Path) -> None:
    allowed = next(right for left, right in ALLOWED if fits(name, left))
    for used in imports(path):
        if used.split(".")[0] in OURS:
            # The package part of `from a.b import c` is judged through a.b.c when that is a module, else through a.b.
            parents = [prefix for prefix in allowed if fits(used, prefix) or fits(prefix, used)]
            assert parents, f"{name} must not import {used}"


def used_modules(path: Path, known: set[str]) -> set[str]:
    """The files that a file imports from: ``from a import b`` is about a.b when that is a module, else about a."""
    found: set[str] = set()
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            inner = (f"{node.module}.{alias.name}" for alias in node.names)
            found.update(name if name in known else str(node.module) for name in inner)
    return found & known


def circles(uses: Mapping[str, set[str]]) -> list[list[str]]:
    """The groups of names that reach each other (Tarjan's strongly connected components)."""
    number: dict[str, int] = {}
    low: dict[str, int] = {}
    path: list[str] = []
    found: list[list[str]] = []

    def visit(name: str) -> None:
        number[name] = low[name] = len(number)
        path.append(name)
        for used in sorted(uses[name]):
            if used not in number:
                visit(used)
            if used in path:
                low[name] = min(low[name], low[used])
        if low[name] == number[name]:
            group = path[path.index(name) :]
            del path[path.index(name) :]
            if len(group) > 1 or name in uses[name]:
                found.append(sorted(group))

    for name in sorted(uses):
        if name not in number:
            visit(name)
    return found


def test_modules_have_no_import_cycles() -> None:
    """No two files import each other, not even through others, inside of a function or for a type checker."""
    assert circles({"a": {"b"}, "b": {"c"}, "c": {"b"}, "d": set()}) == [["b", "c"]]
    known = {name for name, _ in modules()}
    assert not circles({name: used_modules(path, known) for name, path in modules()})


# The layers of the Python client, lowest first. Each but the last is a directory.
CLIENT_LAYERS = ["_base", "_session", "_election", "_jobs", "_durable", "_models", "_api", "integrations"]
# The modules at the top of the package, whose paths are released, by the directory to which they belong.
CLIENT_HOMES = {
    "_base": "_stored_response clock durations errors fingerprint values version",
    "_session": "dedup lease switches watching",
    "_models": "budgets limits usage",
    "_api": "__init__ __main__ _exports agent client effects jobs logs metering providers run sync",
    "integrations": "_fencing frameworks postgres redis temporal testing",
}


def place_in_client(path: Path) -> tuple[str, ...]:
    """Return the layer, the subdirectories and the name of a client's file."""
    parts = path.relative_to(CLIENT / "tenure").with_suffix("").parts
    for home, names in CLIENT_HOMES.items():
        if parts[0] in names.split():
            return (*home.split("."), f"tenure.{parts[0]}", *parts[1:])
    assert parts[0] in CLIENT_LAYERS, f"move {path.name} into the directory of a layer"
    return parts


def list_client_imports() -> Iterator[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Yield the places of each importing and imported file, also for deferred and type-only imports."""
    paths = {name: path for name, path in modules() if fits(name, "tenure")}
    places = {name: place_in_client(path) for name, path in paths.items()}
    for name, path in paths.items():
        for used in used_modules(path, set(paths)):
            yield places[name], places[used]


def test_client_layers_import_only_downwards() -> None:
    height = CLIENT_LAYERS.index
    assert not [(user, used) for user, used in list_client_imports() if height(used[0]) > height(user[0])]


def test_client_files_and_subdirectories_form_no_cycle() -> None:
    """Within each directory, a subdirectory counts as one module."""
    uses: dict[str, set[str]] = {}
    for user, used in list_client_imports():
        depth = 1
        while user[:depth] == used[:depth] and depth < len(user):
            depth += 1
        target = "/".join(used[:depth])
        uses.setdefault("/".join(user[:depth]), set()).add(target)
        uses.setdefault(target, set())
    assert not circles(uses)


def test_no_public_module_and_its_layer_import_each_other() -> None:
    edges = [(user[1], used[1]) for user, used in list_client_imports() if user[0] == used[0]]
    users = {user for user, used in edges if user.startswith("tenure.") and not used.startswith("tenure.")}
    used = {used for user, used in edges if used.startswith("tenure.") and not user.startswith("tenure.")}
    assert users and used and not users & used, "move its code into the layer, and let it only re-export"


def test_re_exporting_modules_have_no_code_and_no_users_in_the_client() -> None:
    paths = [path for path in (CLIENT / "tenure").glob("*.py") if "tenure._base.forwarding.re_export" in imports(path)]
    assert paths
    code = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.Assign | ast.AnnAssign
    assert not [path.name for path in paths for node in nodes_of(path) if isinstance(node, code)]
    places = set(map(place_in_client, paths))
    assert {user[1] for user, used in list_client_imports() if used in places} == {"tenure._exports"}


def test_api_reaches_the_parts_only_through_its_wiring() -> None:
    """`Run` is the exception: it exists only where jobs do."""
    edges = [(user[1], used[0]) for user, used in list_client_imports() if user[0] == "_api"]
    direct = {(user, layer) for user, layer in edges if layer in CLIENT_LAYERS[2:6] and not user.startswith("tenure.")}
    assert {edge for edge in direct if edge[0] != "wiring"} == {("run", "_jobs")}


def test_replay_reads_no_errors_of_model_providers() -> None:
    """Their reader is below it only because the codec and `Retry` need it."""
    readers = {user[:2] for user, used in list_client_imports() if used[-1].startswith("provider_")}
    assert {name for layer, name in readers if layer == "_durable"} == {"codec"}


@pytest.mark.parametrize("code_base", ["sidecar", "chaos", "clients/python/src", "clients/typescript/src"])
def test_no_term_is_defined_twice(code_base: str) -> None:
    """A comment defines a term by setting it in italics. Refer to that file, or choose another word."""
    italics = re.compile(r'(?<=[\s("])\*([a-z][a-z -]*?[a-z])s?\*(?![\w*])')
    terms: Counter[str] = Counter()
    for path in source_files():
        if path.suffix in (".py", ".ts") and path.is_relative_to(ROOT / code_base):
            unwrapped = re.sub(r"\n *(\* +|# |// )?", " ", path.read_text())
            terms.update(italics.findall(unwrapped.lower()))
    assert terms
    assert not [term for term, count in terms.items() if count > 1]


def test_architecture_doc_names_every_directory() -> None:
    """The table of parts in docs/design/architecture.md is where a newcomer looks first."""
    rows = [line for line in (ROOT / "docs/design/architecture.md").read_text().splitlines() if line.startswith("| `")]
    named = set(re.findall(r"`([\w./]+?)/?`", "".join(row.split("|")[1] for row in rows)))
    folders = {path.relative_to(ROOT).parent.as_posix() for path in source_files() if path.name == "__init__.py"}
    assert {folder for folder in folders if folder.startswith("sidecar/")} <= named
    assert {folder.partition("/")[0] for folder in folders} - {"sidecar", "clients"} <= named
    assert {name for name in named if "/" in name and not (ROOT / name).exists()} == set()


@pytest.mark.parametrize(
    ("heading", "files_max"), [("## Election alone", 12), ("## Reading order", 8), ("## The clients", 6)]
)
def test_reading_order_has_few_existing_files(heading: str, files_max: int) -> None:
    page = ROOT / "docs/design/architecture.md"
    section = page.read_text().partition(heading)[2].partition("\n## ")[0]
    links = re.findall(r"^\d+\. \[.*?\]\((.*?)\)", section, re.MULTILINE)
    assert 0 < len(links) <= files_max and all((page.parent / link).is_file() for link in links)


def product_files() -> list[Path]:
    """Return the hand-written files of the sidecar and the clients."""
    roots = (ROOT / "sidecar", CLIENT, ROOT / "clients/typescript/src")
    return [path for path in source_files() if any(map(path.is_relative_to, roots)) and "v1" not in path.parts]


def test_no_product_directory_has_more_than_25_files() -> None:
    counted = [path for path in product_files() if path.parent != CLIENT / "tenure" or path.name.startswith("_")]
    sizes = Counter(path.parent for path in counted)
    assert not {directory: size for directory, size in sizes.items() if size > 25}
    assert sizes[CLIENT / "tenure"] <= 10, "group the client's private files by subject"


def test_only_the_cli_imports_the_importers() -> None:
    users = {name for name, path in modules() if any(fits(used, "sidecar.migrate") for used in imports(path))}
    assert users and all(fits(name, "sidecar.cli") or fits(name, "sidecar.migrate") for name in users)


LEVEL_NUMBER = re.compile(
    r"(?i)level\b *(?:[<>=!]=|[<>]) *[1-9]|[1-9] *<=? *[\w.]*level\b|(?:Since\(|since=|_?LEVEL = )[2-9]"
)


def test_feature_levels_are_used_by_name() -> None:
    assert all(map(LEVEL_NUMBER.search, ("self.level >= 3", "before < 3 <= context.level", "Since(2)", "LEVEL = 2")))
    for path in product_files():
        if path.suffix in (".py", ".ts") and not {"_compat", "compat", "kernel/levels.py"} & {
            *path.parts,
            "/".join(path.parts[-2:]),
        }:
            assert not LEVEL_NUMBER.search(path.read_text()), f"{path.relative_to(ROOT)}: name the feature"


def test_core_mentions_older_releases_only_in_legacy_package() -> None:
    for name, path in modules():
        if fits(name, "sidecar.core") and not fits(name, "sidecar.core.legacy") and path.name != "levels.py":
            found = re.search(r"[Ll]evels? [1-9]|\b0\.[1-9]\.0\b|_legacy|[\"']job/", path.read_text())
            assert not found, f"{name}: '{found[0]}' belongs in core/legacy"


def classes_in(package: str) -> Iterator[type]:
    for name, _ in modules():
        if fits(name, package):
            members = inspect.getmembers(importlib.import_module(name), inspect.isclass)
            yield from (kind for _, kind in members if kind.__module__ == name)


def overridden_methods(kind: type) -> Iterator[str]:
    """Yield the methods and properties of the core that a class replaces. An abstract one has nothing to replace."""
    for base in kind.__mro__[1:]:
        if not fits(base.__module__, "sidecar.core"):
            continue
        for name in vars(kind).keys() & vars(base).keys():
            member = vars(base)[name]
            is_code = inspect.isroutine(member) or isinstance(member, property)
            if is_code and not getattr(member, "__isabstractmethod__", False):
                yield name


def test_core_overrides_no_private_method() -> None:
    for kind in classes_in("sidecar.core"):
        private = [name for name in overridden_methods(kind) if name.startswith("_") and not name.endswith("__")]
        assert not private, f"{kind.__name__} overrides {private}: declare an abstract method or a seam"


def test_legacy_only_implements_seams() -> None:
    assert list(overridden_methods(type("Old", (Part,), {"handlers": None}))) == ["handlers"]
    for kind in classes_in("sidecar.core.legacy"):
        assert not issubclass(kind, Part), f"{kind.__name__} extends a part: implement a seam instead"
        assert not list(overridden_methods(kind)), kind.__name__


def test_legacy_explains_the_old_rule_of_each_condition() -> None:
    condition = re.compile(r"(?:has\(|[<>]=? )Feature\.(\w+)")
    names = {name for _, path in modules() if "sidecar" in path.parts for name in condition.findall(path.read_text())}
    assert names
    for name in names - {"NAME"}:  # the placeholder in docstrings
        assert name in (ROOT / f"sidecar/core/legacy/level_{Feature[name] - 1}.py").read_text(), name


TEXTS = {"reason", "cause", "interrupt_cause", "message", "error", "explanation", "schedule_text", "why_no_retry"}
# The parsers of text that older releases have stored or sent.
PARSERS = ("sidecar.core.legacy", "sidecar.text.sentences", "sidecar.text.redacted")
# These read the errors of a user's program, a webhook's receiver, OpenSSL and tomllib.
FOREIGN_TEXT = ("sidecar.cli.programs.worker", "sidecar.cli.webhooks", "sidecar.tls.contexts", "sidecar.text.decoding")


def takes_text_apart(node: ast.AST) -> bool:
    if isinstance(node, ast.Attribute) and re.fullmatch("(starts|ends)with|r?partition|r?split", node.attr):
        text = ast.unparse(node.value)
    elif isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
        text = ast.unparse(node.comparators[0]) if isinstance(node.left, ast.Constant) else ""
    else:
        return False
    return text == "str(error)" or text.rpartition(".")[2] in TEXTS


def test_only_the_parsers_take_reasons_and_messages_apart() -> None:
    for example in ('row.reason.startswith("resolved")', '"in the gap" in message'):
        assert any(map(takes_text_apart, ast.walk(ast.parse(example))))
    for name, path in modules():
        if fits(name, "sidecar") and not any(fits(name, each) for each in (*PARSERS, *FOREIGN_TEXT)):
            found = [ast.unparse(node) for node in nodes_of(path) if takes_text_apart(node)]
            assert not found, f"{name}: decide by a type of core/jobs/reasons.py, a reason code or a fact"


def private_members(nodes: list[ast.AST]) -> set[str]:
    """Return the names that a file's classes define in their bodies, or assign on ``self`` or ``cls``."""
    bodies = [each for node in nodes if isinstance(node, ast.ClassDef) for each in node.body]
    names = {each.name for each in bodies if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}
    assigned = [node for each in bodies if isinstance(each, ast.Assign | ast.AnnAssign) for node in ast.walk(each)]
    names |= {node.id for node in assigned if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    names |= {node.attr for node in nodes if is_own(node) and isinstance(node.ctx, ast.Store)}
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


def is_own(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "cls", "super()")


# Members of the standard library, of httpx and of Slack's SDK that have the same name as one of ours.
FOREIGN = {"os._exit", "loop._selector", "made._transport", "error.response._client"}
# Those of Django's models and SQLAlchemy's rows and transactions.
FOREIGN |= {"model._state", "row._data", "row._parent", "row._parent._keys", "transaction._connections"}


def test_no_file_uses_a_private_member_of_another() -> None:
    packages = ("tenure", "sidecar")
    trees = {name: nodes_of(path) for name, path in modules() if any(fits(name, p) for p in packages)}
    members = {name: private_members(tree) for name, tree in trees.items()}
    ours = set().union(*members.values()) - {"_replace", "_fields"}  # these are public in named tuples
    found = {
        f"{name}: {ast.unparse(node)}"
        for name, tree in trees.items()
        for node in tree
        if isinstance(node, ast.Attribute) and node.attr in ours and node.attr not in members[name]
        if not is_own(node) and ast.unparse(node) not in FOREIGN
    }
    assert not found


def packs_assignments(node: ast.AST) -> bool:
    """Return True for ``a, b = x, y``, unless it is a swap."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            return sorted(map(ast.unparse, targets)) != sorted(map(ast.unparse, values))
    return False


def test_no_statement_packs_assignments() -> None:
    examples = ast.parse("a, b = x, y; a, b = b, a; a, b = pair").body
    assert list(map(packs_assignments, examples)) == [True, False, False]
    assert not [f"{path}:{node.lineno}" for _, path in modules() for node in nodes_of(path) if packs_assignments(node)]


def test_the_core_is_pure() -> None:
    for name, path in modules():
        if fits(name, "sidecar.core"):
            outside = {used.split(".")[0] for used in imports(path)} - {"sidecar"} - PURE
            assert not outside, f"{name} imports {sorted(outside)}"


def test_the_decisions_of_replay_are_pure() -> None:
    pure = [
        f"tenure._durable.{name}"
        for name in ("decisions", "explanations", "facts", "journal.entries", "journal.requests")
    ]
    allowed = [*pure, *PURE, "dataclasses", "math", "tenure.v1.dedup_pb2", "tenure.v1.job_pb2"]
    paths = dict(modules())
    for name in pure:
        for used in imports(paths[name]) - {"tenure.v1"}:
            assert any(fits(used, each) for each in allowed), f"{name} imports {used}"
        for node in nodes_of(paths[name]):
            assert not isinstance(node, ast.AsyncFunctionDef | ast.With | ast.Global), f"{name}:{node.lineno}"
            assert not (isinstance(node, ast.Name) and node.id in ("open", "print")), f"{name}:{node.lineno}"


def test_only_consensus_imports_pysyncobj() -> None:
    for name, path in modules():
        if not fits(name, "sidecar.consensus") and not fits(name, "chaos"):
            assert not any(fits(used, "pysyncobj") for used in imports(path)), name


def test_no_unpickler_in_the_product() -> None:
    for name, path in modules():
        if fits(name, "sidecar") or fits(name, "tenure"):
            used = {used.split(".")[0] for used in imports(path)}
            assert not used & {"pickle", "_pickle", "dill", "cloudpickle", "marshal", "shelve"}, name


@pytest.mark.parametrize(("project", "packages"), [(ROOT, ("sidecar", "tenure")), (CLIENT.parent, ("tenure",))])
def test_imports_match_declared_dependencies(project: Path, packages: tuple[str, ...]) -> None:
    declared = tomllib.loads((project / "pyproject.toml").read_text())["project"]
    always = named_in(declared["dependencies"])
    extras = named_in(each for extra in declared.get("optional-dependencies", {}).values() for each in extra)
    of_google = {"google.rpc": ["googleapis-common-protos"], "google.protobuf": ["protobuf"]}
    of_otel = {
        "opentelemetry.trace": ["opentelemetry-api"],
        "opentelemetry.sdk": ["opentelemetry-sdk"],
        "opentelemetry.exporter": ["opentelemetry-exporter-otlp-proto-http"],
    }
    of_frameworks = {"agents": ["openai-agents"], "pydantic_ai": ["pydantic-ai-slim"]}
    providers = {**packages_distributions(), **of_google, **of_otel, **of_frameworks}
    imported: set[str] = set()
    for name, path in modules():
        if project == ROOT and fits(name, "tenure.frameworks"):  # Only the client has extras for the frameworks.
            continue
        for used in imports(path) if name.partition(".")[0] in packages else ():
            top = used.partition(".")[0]
            two = ".".join(used.split(".")[:2])
            if top not in sys.stdlib_module_names and top not in packages:
                imported |= named_in(providers.get(two) or providers.get(top) or [top])
    # Zone data is read as files, and the generated stubs need protobuf.
    assert always - imported <= {"tzdata", "protobuf"}
    assert imported <= always | extras


def named_in(requirements: Iterable[str]) -> set[str]:
    """Names of distributions as package indexes compare them."""
    return {re.split(r"[^\w.-]", each)[0].lower().replace("_", "-") for each in requirements}


def test_no_module_is_unused() -> None:
    """Every module is imported by another file of the project, run as a program, or an entry point."""
    used: set[str] = set()
    files = [*(p for _, p in modules()), *(ROOT / "tests").rglob("*.py"), *(ROOT / "scripts").rglob("*.py")]
    for path in files:
        used |= imports(path)
        # Modules imported by name at run time: lazy commands, processes started with -m.
        used |= set(re.findall(r"[\"'](?:-m\s+)?([a-z_]+(?:\.[a-z_]+)+)[\"':]", path.read_text()))
    for name, path in modules():
        if path.name in ("__init__.py", "__main__.py") or "if __name__ ==" in path.read_text():
            continue
        if fits(name, "sidecar.core.legacy") and len(ast.parse(path.read_text()).body) == 1:
            continue  # a level that needs no code has only its description
        assert name in used, f"{name} is used by nothing"


def test_no_todo_markers_or_machine_specific_paths() -> None:
    """No leftovers, no absolute path of somebody's machine."""
    banned = re.compile(r"\b(TO" + r"DO|FIX" + r"ME|XX" + r"X)\b|(^|[\s\"'`(=:])/(home|root|work|Users)/")
    suffixes = (".py", ".ts", ".proto", ".md", ".toml", ".txt", ".yaml", ".yml", "")
    for path in source_files():
        if path.suffix in suffixes and "inbox" not in path.parts:
            for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1):
                assert not banned.search(line), f"{path.relative_to(ROOT)}:{number}: {line.strip()[:80]}"


INSTALL_BY_NAME = re.compile(
    r"git\+URL|(?<![\w/.-])tenure([-_]sidecar)?\[[a-z,-]+\]"
    r"|\b((pip[3x]?|uv|uv tool|poetry|p?npm|yarn) (install|add|i)|uvx|npx|(docker|podman|helm) pull)"
    r"( -[\w-]+)* ['\"]?tenure([-_]sidecar)?(?![\w/-])"
)


def test_nothing_advises_installing_tenure_by_name() -> None:
    """The packages are on no public index, where their names may belong to someone else."""
    examples = ("pipx install git+URL", "`tenure[redis]`", "pip install -U 'tenure-sidecar'", "docker pull tenure:1")
    assert all(map(INSTALL_BY_NAME.search, examples)) and not INSTALL_BY_NAME.search("npm i tenure-npm-1.tgz")
    texts = {
        path: path.read_text(errors="replace") for path in source_files() if not path.is_relative_to(ROOT / "tests")
    }
    found = {str(path.relative_to(ROOT)): INSTALL_BY_NAME.search(text) for path, text in texts.items()}
    assert not {name: match[0] for name, match in found.items() if match}


def test_both_clients_have_the_same_version() -> None:
    for name in ("package.json", "package-lock.json"):
        version = json.loads((ROOT / "clients/typescript" / name).read_text())["version"]
        assert version == __version__, f"run `npm version --no-git-tag-version {__version__}` in clients/typescript"


def test_the_npm_lock_file_names_no_registry() -> None:
    """npm would download from that host, whichever registry the user has configured."""
    packages = json.loads((ROOT / "clients/typescript/package-lock.json").read_text())["packages"]
    assert packages and not [name for name, package in packages.items() if "resolved" in package]


# These directories in tests/ mirror no source directory.
UNMIRRORED = {"support", "end_to_end", "upgrade", "docs", "page", "applications", "databases", "recipes", "testdata"}
# These directories in tests/ mirror a source directory of another name. The others mirror one in sidecar/ or the root.
MIRRORED = {
    "client": CLIENT / "tenure",
    "conformance": ROOT / "clients/conformance",
    "typescript": ROOT / "clients/typescript",
    "deploy/guest": ROOT / "deploy/systemd",
    "deploy/chart": ROOT / "deploy/helm/tenure",
}
# These tests may use `tenure.testing.sidecar()`, because they either test it or run as a user's tests do.
USERS_OF_THE_PUBLIC_SIDECAR = (
    "applications/",
    "client/testing/test_testing.py",
    "client/testing/test_sidecar.py",
    "databases/",
    "recipes/",
)
# These tests name the command `serve`, but start no sidecar that serves.
OTHER_USERS_OF_SERVE = ("cli/test_commands.py", "server/test_alive.py")


def files_in_tests() -> list[Path]:
    return [path.relative_to(ROOT / "tests") for path in source_files() if path.is_relative_to(ROOT / "tests")]


def mirrors_source(directory: Path) -> bool:
    """Return whether a directory in tests/ has a counterpart in the source, where its name may start with `_`."""
    for name, source in MIRRORED.items():
        if directory.is_relative_to(name):
            inner = directory.relative_to(name)
            return (source / inner).is_dir() or (source / f"_{inner}").is_dir()
    return (ROOT / "sidecar" / directory).is_dir() or (ROOT / directory).is_dir()


def test_no_loose_files_in_tests() -> None:
    loose = {path.name for path in files_in_tests() if len(path.parts) == 1}
    assert loose == {"__init__.py", "conftest.py", "test_tidy.py"}


def test_each_test_directory_mirrors_a_source_directory() -> None:
    assert not mirrors_source(Path("client/units")) and not mirrors_source(Path("units"))
    directories = {path.parent for path in files_in_tests() if not UNMIRRORED & set(path.parent.parts)}
    assert not {directory for directory in directories if not mirrors_source(directory)}


def test_only_the_support_module_starts_sidecars() -> None:
    """Tests start sidecar processes through tests/support/sidecars.py, which picks safe ports and cleans up."""
    serve = re.compile(r'("sidecar", |"tenure", |\*\w+, |command\(|tenure\()"serve"|\bSERVE\b')
    public = re.compile(r"testing\.sidecar\(|testing(\.sidecar)? import .*\bsidecar\b|\btenure_sidecar\b(?!-)")
    for path in files_in_tests():
        name = path.as_posix()
        if path.suffix != ".py" or name in ("support/sidecars.py", "test_tidy.py"):
            continue
        text = (ROOT / "tests" / path).read_text()
        used = imports(ROOT / "tests" / path)
        advice = f"tests/{name} must start its sidecar through tests/support/sidecars.py"
        assert name in OTHER_USERS_OF_SERVE or not serve.search(text), advice
        assert name.startswith(USERS_OF_THE_PUBLIC_SIDECAR) or not public.search(text), advice
        for starter in ("sidecar.dev.sidecars.Sidecar", "sidecar.dev.relays.RelayProcess"):
            assert starter not in used or f"{starter.rpartition('.')[2]}(" not in text, advice
