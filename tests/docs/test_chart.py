"""The benchmark's chart shows its first table."""

from tests.bench.chart import PAGE, chart


def test_the_chart_is_up_to_date():
    drawn = PAGE.with_suffix(".svg").read_text()
    assert drawn == chart(PAGE.read_text())
    assert drawn.count('stroke-width="18"') == 10
