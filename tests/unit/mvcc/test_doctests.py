"""The examples in this package's docstrings run."""

from __future__ import annotations

import doctest

import pytest

from esker.bbolt import layout, reader
from esker.mvcc import key_index, record, revision, schema, store, tree_index
from esker.mvcc.watch import range_tree, watcher_group

MODULES = [
    key_index,
    range_tree,
    record,
    revision,
    schema,
    store,
    tree_index,
    watcher_group,
    layout,
    reader,
]


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_examples(module):
    result = doctest.testmod(module)
    assert result.failed == 0
    assert result.attempted > 0
