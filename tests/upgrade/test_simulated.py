"""A release and today's code in one simulated cluster: both are really there, and the runs come to what matters."""

from __future__ import annotations

import sys

import msgspec
import pytest

from chaos import __main__ as chaos
from chaos.sim import thresholds
from chaos.sim.nodes.versions import CURRENT_PACKAGE, SHARED, load_current, load_release
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from scripts import releases
from sidecar.core.commands import AnyCommand, OpenSession, Request, SaveStep
from sidecar.core.kernel.levels import LEVEL


@pytest.mark.sim
@pytest.mark.parametrize("name", list(releases.RELEASES)[1:])  # The simulator cannot load 0.1.0.
def test_loaded_release_shares_only_port_interfaces_with_current_code(name: str) -> None:
    old = load_release(name)
    assert old.Machine is not load_current().Machine
    package = old.Machine.__module__.partition(".")[0]
    found = {
        value.__module__
        for module, content in list(sys.modules.items())
        if module.partition(".")[0] == package
        for value in vars(content).values()
        if getattr(value, "__module__", None) and value.__module__.partition(".")[0] == CURRENT_PACKAGE
    }
    assert found == {SHARED}


@pytest.mark.process
def test_missing_release_error_advises_git_fetch(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(releases.RELEASES, PROFILES["upgrade"].shape.release, "f" * 40)
    releases.get.cache_clear()
    load_release.cache_clear()
    try:
        assert chaos.main(["sim", "--profile", "upgrade", "--seed", "0", "--jobs", "1"]) == 2
    finally:
        releases.get.cache_clear()
        load_release.cache_clear()
    assert "git fetch --unshallow" in capsys.readouterr().err


@pytest.mark.gate
def test_values_convert_between_releases() -> None:
    old = load_release("0.2.0")
    request = Request(command=OpenSession(tenant="t", suffix="x", labels=(("a", "b"),)))
    converted = old.from_current(request)
    assert type(converted) is not type(request)
    assert old.to_current(converted, Request[AnyCommand]) == request
    with pytest.raises(msgspec.ValidationError):
        old.from_current(Request(command=SaveStep(tenant="t", session="s", run="r", token=1, key="k")))


@pytest.mark.sim
@pytest.mark.parametrize("name", ["jobs.occurrence_rows.TIMELINE_MAX", "jobs.runs.backoff.UNPROVEN_MAX_MS"])
def test_old_release_gets_the_same_thresholds(name: str) -> None:
    packages = (CURRENT_PACKAGE, load_release(PROFILES["upgrade"].shape.release).package)
    seed = next(seed for seed in range(100) if name in thresholds.draw(seed))
    seen: list[int | None] = []

    def look() -> None:
        seen.extend(thresholds.read(name, package) for package in packages)

    simulate("upgrade", seed, script=lambda world: world.after(1, look), longest_us=2)
    assert seen == [thresholds.draw(seed)[name]] * 2


def test_a_profile_runs_the_latest_release() -> None:
    assert releases.LATEST in {profile.shape.release for profile in PROFILES.values()}


@pytest.mark.sim
@pytest.mark.parametrize("profile", [name for name in PROFILES if name.startswith("upgrade")])
def test_upgrade_profile_reaches_upgrade_and_rollback(profile: str) -> None:
    wanted = {"upgraded", "put back to the release", f"feature level {LEVEL}"}
    if releases.level_of(PROFILES[profile].shape.release) < LEVEL:
        wanted |= {"an outdated release stopped", "a command of the new level comes too early"}
    for seed in range(100):  # any change of the core deals the seeds anew
        outcome = simulate(profile, seed)
        assert outcome.violations == []
        wanted -= {each.partition(":")[0] for each in outcome.reached}
        if not wanted:
            return
    pytest.fail(f"100 seeds never came to: {wanted}")
