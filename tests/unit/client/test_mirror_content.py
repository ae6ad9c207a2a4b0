"""The views that `changes` yields."""

from __future__ import annotations

import tracemalloc
from random import Random

from esker.client.recipes.mirror_content import Content, Gone


def test_views_equal_snapshots_and_never_change() -> None:
    content, random, taken = Content(), Random(1), []
    for revision in range(1, 500):
        name = str(random.randrange(60))
        content.apply({name: random.choice([revision, revision, Gone.DELETED])}, revision)
        taken.append((content.view(), content.snapshot()))
    for view, snapshot in taken:
        assert (dict(view), len(view), view.revision) == (
            snapshot,
            len(snapshot),
            snapshot.revision,
        )
        assert all((str(name) in view) == (str(name) in snapshot) for name in range(60))


def test_a_view_does_not_copy_the_keys_that_have_not_changed() -> None:
    content = Content()
    content.apply(dict.fromkeys(map(str, range(50_000)), 0), 1)
    views = [content.view()]
    tracemalloc.start()
    try:
        for revision in range(2, 22):
            content.apply({str(revision): 1}, revision)
            views.append(content.view())
        assert tracemalloc.get_traced_memory()[1] < 500_000  # One copy has 2 MB.
    finally:
        tracemalloc.stop()
