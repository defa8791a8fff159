"""Mistakes that are put in on purpose: found when they are in, gone afterwards, and never part of the product."""

from __future__ import annotations

import inspect
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.sim import hunt
from chaos.sim.mutants import MUTANTS, Mutant, apply_mutant
from chaos.sim.profiles import PROFILES

ROOT = Path(__file__).resolve().parents[3]


def test_mutant_is_caught() -> None:
    """`make sim-mutants` looks for all of them."""
    assert hunt.main(["let-two-hold-one-lease", "--jobs", "1"]) == hunt.EXIT_CAUGHT


@pytest.mark.sim
@pytest.mark.parametrize("name", ["sweep-without-a-mark", "trim-in-order-of-arrival"])
def test_restart_bug_is_caught_by_general_actors(name: str) -> None:
    assert hunt.hunt(name).kind == "restart"


@pytest.mark.sim
def test_session_shortened_at_once_is_caught() -> None:
    assert hunt.hunt("shorten-a-session-at-once").kind in ("expired-early", "two-holders")


@pytest.mark.sim
@pytest.mark.parametrize(
    "name", ["vote-with-an-old-disk", "reject-a-disk-that-was-mounted-late", "trust-the-progress-of-a-rolled-back-node"]
)
def test_each_check_of_wrong_disks_catches_a_mutant(name: str) -> None:
    assert hunt.hunt(name).kind


@pytest.mark.sim
@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if "old-data" in mutant.profiles])
def test_upgrade_of_old_data_catches_its_mutants(name: str) -> None:
    assert hunt.hunt(name).kind


def test_mutants_are_numerous_and_described() -> None:
    assert len(MUTANTS) >= 35
    for mutant in MUTANTS.values():
        assert mutant.about, mutant.name
        assert set(mutant.profiles) <= set(PROFILES), mutant.name


@pytest.mark.parametrize("name", list(MUTANTS))
def test_mutant_patches_are_reverted(name: str) -> None:
    places = [(owner, attribute) for owner, attribute, _ in MUTANTS[name].patches()]
    before = [inspect.getattr_static(*place) for place in places]
    with pytest.raises(KeyboardInterrupt), apply_mutant(name):
        assert all(inspect.getattr_static(*place) is not was for place, was in zip(places, before, strict=True))
        raise KeyboardInterrupt
    assert all(inspect.getattr_static(*place) is was for place, was in zip(places, before, strict=True))


@pytest.mark.parametrize("name", list(MUTANTS))
def test_a_mutant_patches_only_the_product(name: str) -> None:
    """A mutant that patches the simulator proves nothing about the code that ships."""
    patches = list(MUTANTS[name].patches())
    assert patches
    for owner, attribute, _ in patches:
        module = inspect.getmodule(owner if inspect.ismodule(owner) or inspect.isclass(owner) else type(owner))
        assert module is not None
        assert module.__name__.partition(".")[0] in ("sidecar", "tenure"), f"{module.__name__}: {attribute}"


@pytest.mark.process
def test_product_does_not_import_chaos() -> None:
    modules = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for path in sorted((ROOT / "sidecar").rglob("*.py"))
        if path.name not in ("__init__.py", "__main__.py")
    ]
    program = f"import sys\nimport {', '.join(modules)}\nprint([name for name in sys.modules if 'chaos' in name])"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=120)
    assert done.stdout.strip() == "[]"


@pytest.mark.gate
def test_surviving_mutant_fails_the_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    harmless = Mutant("harmless", "Nothing is wrong.", lambda: iter(()), ("quiet",), frozenset({"token"}), 1)
    monkeypatch.setitem(MUTANTS, "harmless", harmless)
    assert hunt.main(["harmless", "--jobs", "1"]) == hunt.EXIT_SURVIVED
    assert "a gap: harmless" in capsys.readouterr().out


def test_unknown_mutant_suggests_similar_names(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        hunt.main(["forget-request"])
    assert stop.value.code == 2
    assert "forget-requests" in capsys.readouterr().err
    assert hunt.main(["--list"]) == 0
    assert "forget-requests" in capsys.readouterr().out


@pytest.mark.parametrize("name", MUTANTS)
def test_replacements_accept_the_arguments_of_their_originals(name):
    for owner, attribute, replacement in MUTANTS[name].patches():
        original = inspect.getattr_static(owner, attribute)
        if inspect.isfunction(original) and inspect.isfunction(replacement):
            parameters = inspect.signature(original).parameters.values()
            positional = [None for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
            keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
            assert inspect.signature(replacement).bind(*positional, **keywords)
