"""docs/reference/settings.md matches the code."""

from __future__ import annotations

from scripts.docs.tables import REFERENCE, render_settings
from sidecar.config.settings import SETTINGS


def test_settings_reference_is_up_to_date() -> None:
    assert (REFERENCE / "settings.md").read_text() == render_settings(), "run 'make reference'"


def test_each_setting_has_a_unique_description() -> None:
    said = [info.description for info in SETTINGS.values()]
    assert all(said) and len(set(said)) == len(said)
