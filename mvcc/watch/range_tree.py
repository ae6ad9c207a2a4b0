"""An interval tree that finds the watched ranges containing a key without scanning them all.

Finding k of n ranges takes O((k + 1) log n). The tree is a treap ordered by range start. Each node
stores its reach, the maximum end in its subtree; an open range has no end.

        [d, k) reach: open
       /               \\
    [a, e) reach e    [f, open)           find(b"c") goes only to the left, because the
                                          root starts after c

Weights come from a fixed pseudo-random sequence, so the same calls always build the same tree and
test failures are reproducible.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Generic, TypeVar

Item = TypeVar("Item")

_STEP = 6364136223846793005
_ADD = 1442695040888963407
_MASK = 2**64 - 1


class _Node(Generic[Item]):
    """A tree node holding one range.

    - `end`: None if the range is unbounded.
    - `reach`: the maximum end in this subtree; None if any range in it is unbounded.
    - `weight`: at least that of either child.
    """

    __slots__ = ("end", "item", "left", "order", "reach", "right", "start", "weight")

    def __init__(self, start: bytes, end: bytes | None, item: Item, weight: int) -> None:
        self.start = start
        self.end = self.reach = end
        self.order = _order(start, end)
        self.item = item
        self.weight = weight
        self.left: _Node[Item] | None = None
        self.right: _Node[Item] | None = None

    def update_reach(self) -> _Node[Item]:
        """Recompute `reach` after a child has changed, and return this node."""
        reach = self.end
        for child in (self.left, self.right):
            if child is not None and reach is not None:
                reach = None if child.reach is None else max(reach, child.reach)
        self.reach = reach
        return self


class RangeTree(Generic[Item]):
    """A set of distinct ranges [start, end), each with an item. An `end` of None is unbounded.

    >>> tree = RangeTree()
    >>> tree.add(b"a", b"e", "early"); tree.add(b"d", None, "late")
    >>> tree.find(b"d"), tree.find(b"e")
    (['early', 'late'], ['late'])
    """

    __slots__ = ("_root", "_weight")

    def __init__(self) -> None:
        self._root: _Node[Item] | None = None
        self._weight = 1

    @property
    def is_empty(self) -> bool:
        return self._root is None

    def add(self, start: bytes, end: bytes | None, item: Item) -> None:
        self._weight = (self._weight * _STEP + _ADD) & _MASK
        self._root = _add(self._root, _Node(start, end, item, self._weight))

    def remove(self, start: bytes, end: bytes | None) -> None:
        """Remove a range, which must be in the tree."""
        self._root = _remove(self._root, _order(start, end))

    def find(self, key: bytes) -> list[Item]:
        """Return the items whose range contains the key, ordered by range start."""
        found: list[Item] = []
        _find(self._root, key, found)
        return found

    def check_invariants(self) -> int:
        """Check the node invariants and the range order, and return the number of ranges."""
        nodes: list[_Node[Item]] = []
        _check(self._root, nodes)
        orders = [node.order for node in nodes]
        assert orders == sorted(orders), "ranges out of order"
        assert all(a != b for a, b in pairwise(orders)), "duplicate range"
        return len(nodes)


def _order(start: bytes, end: bytes | None) -> tuple[bytes, bool, bytes]:
    return start, end is None, end or b""


def _add(node: _Node[Item] | None, new: _Node[Item]) -> _Node[Item]:
    if node is None:
        return new
    if new.weight > node.weight:
        new.left, new.right = _split(node, new.order)
        return new.update_reach()
    if new.order < node.order:
        node.left = _add(node.left, new)
    else:
        node.right = _add(node.right, new)
    return node.update_reach()


def _remove(node: _Node[Item] | None, order: tuple[bytes, bool, bytes]) -> _Node[Item] | None:
    assert node is not None, f"no range {order}"
    if order == node.order:
        return _join(node.left, node.right)
    if order < node.order:
        node.left = _remove(node.left, order)
    else:
        node.right = _remove(node.right, order)
    return node.update_reach()


def _split(
    node: _Node[Item] | None, order: tuple[bytes, bool, bytes]
) -> tuple[_Node[Item] | None, _Node[Item] | None]:
    """Split a tree into the nodes below `order` and the rest."""
    if node is None:
        return None, None
    if node.order < order:
        node.right, rest = _split(node.right, order)
        return node.update_reach(), rest
    below, node.left = _split(node.left, order)
    return below, node.update_reach()


def _join(left: _Node[Item] | None, right: _Node[Item] | None) -> _Node[Item] | None:
    """Join two trees. All ranges in `left` must be below all ranges in `right`."""
    if left is None or right is None:
        return left or right
    if left.weight > right.weight:
        left.right = _join(left.right, right)
        return left.update_reach()
    right.left = _join(left, right.left)
    return right.update_reach()


def _find(node: _Node[Item] | None, key: bytes, found: list[Item]) -> None:
    while node is not None and (node.reach is None or key < node.reach):
        if node.left is not None:
            _find(node.left, key, found)
        if key < node.start:
            return
        if node.end is None or key < node.end:
            found.append(node.item)
        node = node.right


def _check(node: _Node[Item] | None, nodes: list[_Node[Item]]) -> None:
    if node is None:
        return
    reach = node.reach
    assert node.update_reach().reach == reach, (
        f"reach of [{node.start!r}, {node.end!r}) is {reach!r}"
    )
    for child in (node.left, node.right):
        assert child is None or child.weight <= node.weight, "a child outweighs its parent"
    _check(node.left, nodes)
    nodes.append(node)
    _check(node.right, nodes)
