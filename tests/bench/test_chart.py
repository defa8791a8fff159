"""The chart that opens the results shows the table below it."""

from xml.etree import ElementTree

import pytest

from bench import chart

PAGE = """# Results

| | Tenure | peer | its time |
| --- | --- | --- | --- |
| [a <job>](#jobs), `slots=8` | 150 ms (90 to 200) | DBOS | 1.5 s |
| a lock | 2,000 ms | etcd | 1 s |
"""


def test_chart_matches_the_published_table() -> None:
    drawn = chart.draw(chart.read_rows(chart.RESULTS.read_text(encoding="utf-8")))
    assert drawn == chart.CHART.read_text(encoding="utf-8"), "run python -m bench.chart"


def test_bars_point_towards_the_winner() -> None:
    image = ElementTree.fromstring(chart.draw(chart.read_rows(PAGE)))
    bars = [(int(bar.get("x")) - chart.EQUAL_X, int(bar.get("width"))) for bar in image.findall("{*}rect[@x]")]
    assert bars == [(-125, 125), (0, 38)]
    texts = [each.text for each in image.findall("{*}text")]
    assert texts[3:] == ["a <job>, slots=8", "DBOS", "10×", "a lock", "etcd", "2.0×"]


def test_cell_without_a_time_is_rejected() -> None:
    with pytest.raises(ValueError, match="'never' is not a time"):
        chart.read_rows(PAGE.replace("1.5 s", "never"))
