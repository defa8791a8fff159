"""The pages of settings and errors. Their entries are generated, and the text around them is edited in the page."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from scripts.docs.markdown import entries, escape, table
from sidecar.config.settings import SETTINGS, format_defaults, is_tuning
from sidecar.services.calls import errors

REFERENCE = Path(__file__).resolve().parents[2] / "docs/reference"
COMMON = (
    "node_id", "cluster_id", "peers", "bootstrap", "data_dir", "backup_dir", "peer_tls_cert", "peer_tls_key",
    "peer_tls_ca", "hooks_allowed",
)  # fmt: skip


def replace_tables(name: str, *tables: str) -> str:
    """Return a page's text, with each of ``tables`` in place of the table that has the same header."""
    text = (REFERENCE / name).read_text()
    for new in tables:
        header = new.partition("\n")[0]
        pieces = re.split(rf"^{re.escape(header)}(?:\n\|.*)*", text, flags=re.MULTILINE)
        if len(pieces) != 2:
            raise ValueError(f"docs/reference/{name} must have one table that starts with: {header}")
        text = new.join(pieces)
    return text


def setting_rows(names: Iterable[str]) -> Iterator[list[str]]:
    defaults = format_defaults()
    for name in names:
        bounds = SETTINGS[name].bounds
        limits = [f"{bounds[0]:,}\N{EN DASH}{bounds[1]:,}"] if bounds else []
        default = f"{int(defaults[name]):,}" if limits else defaults[name].removeprefix("(none)")
        yield [f"`{name}`", default, *limits, escape(SETTINGS[name].description)]


def render_settings() -> str:
    others = (name for name in SETTINGS if name not in COMMON and not is_tuning(name))
    return replace_tables(
        "settings.md",
        table(["common setting", "default", "meaning"], setting_rows(COMMON)),
        table(["setting", "default", "meaning"], setting_rows(others)),
        table(["setting", "default", "range", "meaning"], setting_rows(filter(is_tuning, SETTINGS))),
    )


def render_errors() -> str:
    rows = []
    for reason, row in sorted(errors.table()):
        status = [row.code.name]
        if not errors.is_final(reason):
            status.append("**not final**" if row.definite else "**indefinite**")
        if row.retry_delay_ms:
            status.append(f"{row.retry_delay_ms} ms")
        rows.append((f"`{reason}` ({', '.join(status)})", escape(row.meaning)))
    page = (REFERENCE / "errors.md").read_text()
    text, count = re.subn(r"(?m)^(\* `[A-Z_]+` \(.*\n)+", lambda _: entries(rows) + "\n", page)
    if count != 1:
        raise ValueError("docs/reference/errors.md must have one list of reason codes")
    return text
