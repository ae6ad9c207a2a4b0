"""One sample a minute, and a day of them."""

from __future__ import annotations

from esker.node.space.samples import SAMPLES_MAX, SpaceSamples


def test_one_sample_a_minute() -> None:
    samples = SpaceSamples()
    for second in range(0, 181, 5):
        samples.add(1000.0 + second, second)
    assert samples.ages(1190.0) == [(190, 0), (130, 60), (70, 120), (10, 180)]


def test_old_samples_are_dropped() -> None:
    samples = SpaceSamples()
    for minute in range(SAMPLES_MAX + 10):
        samples.add(minute * 60.0, minute)
    found = samples.ages((SAMPLES_MAX + 10) * 60.0)
    assert (len(found), found[0]) == (SAMPLES_MAX, (SAMPLES_MAX * 60, 10))
