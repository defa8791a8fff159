"""The run history of another scheduler, as programs and spreadsheets export it."""

from __future__ import annotations

import pytest

from sidecar.files import times
from sidecar.files.errors import FileError
from sidecar.migrate import old_runs

AT = "2026-03-03 09:00:02"


@pytest.fixture
def read(tmp_path):
    def read_text(text, zone="UTC"):
        (tmp_path / "old").write_text(text)
        return old_runs.read(str(tmp_path / "old"), zone)

    return read_text


@pytest.mark.parametrize(
    "text",
    [
        f"job,started,status\nreport,{AT},ok",
        f"report,{AT},\n,\n,,",
        f"report,{AT},250",
        f"report,{AT},2026-03-03 09:10:00",
        "report,1772528402,1772529000",
        "report,2026-03-03 10:00:02,000+01:00",
        "report,2026-03-03,09:00:02",
        f"time,name\n{AT},report",
        f"sep=,\nreport,{AT}",
        f"sep=;\nEnded;Start Time (UTC);Job Name;\n2026-03-03 09:10:00;{AT},000;report;\n;;;",
        f"Auftrag;Beginn;Status\nreport;{AT};ok, at last",
        f'Runs until 2026-03-04\n\nerror,job,started_at\n"a\n# b, c",report,{AT}\nerror,job,started_at',
        "date\tjob\ttime\n2026-03-03\treport\t09:00:02",
    ],
)
def test_start_time_is_parsed_in_many_formats(read, text):
    assert read(text) == {"report": [times.parse_moment(AT, "UTC")]}


def test_a_tenant_column_qualifies_the_name(read):
    assert list(read(f"tenant,job,started\nacme,report,{AT}\n,report,{AT}")) == ["acme/report", "report"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"report,{AT},ok", f"old:1: '{AT}' has no UTC offset"),
        (f"report;{AT},250", f"old:1: '{AT},250' has no UTC offset"),
        (f"the report {AT},ok", f"old:1: '{AT},ok' is not a time"),
        ("started,job\nsoon,report", "old:2: 'soon' is not a time"),
        (f"started,job\n{AT}Z", f"old:2: '{AT}Z' is not a name and a time"),
        (f'job,started,note\na,{AT}Z,"open\nb,{AT}Z,', f"""old:2: 'a,{AT}Z,"open' is not a name and a time"""),
    ],
)
def test_an_error_quotes_only_text_of_the_file(read, text, error):
    with pytest.raises(FileError, match=error):
        read(text, None)
