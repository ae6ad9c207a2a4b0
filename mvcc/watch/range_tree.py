"""RangeTree: finds the half-open ranges that contain a key. The store uses it to find the watchers
of a written key without looking at all watchers.

A search that finds k of n ranges takes at most O((k + 1) log n) steps. The tree is a treap (a
search tree with random weights), ordered by the starts of the ranges. Each node stores its reach:
the greatest end among its own range and all ranges in the nodes under it. An open range has no end.

        [d, k) reach: open
       /               \\
    [a, e) reach e    [f, open)           find(b"c") goes only to the left, because the
                                          root starts after c

The weights come from a fixed sequence of numbers and not from a random source. So the same calls
always build the same tree, and a failed test can be repeated.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Generic, TypeVar

Item = TypeVar("Item")

_STEP = 6364136223846793005
_ADD = 1442695040888963407
_MASK = 2**64 - 1


class _Node(Generic[Item]):
    """One range and its position in the tree.

    - `end`: None when the range has no end.
    - `reach`: the greatest end of this node and of all nodes below it; None when one of them has no
      end.
    - `weight`: at least as great as the weights of its children.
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

    def settle(self) -> _Node[Item]:
        """Compute `reach` again after a child has changed. Return this node."""
        reach = self.end
        for child in (self.left, self.right):
            if child is not None and reach is not None:
                reach = None if child.reach is None else max(reach, child.reach)
        self.reach = reach
        return self


class RangeTree(Generic[Item]):
    """A set of ranges [start, end), each with an item. The same range can be added only once. A
    range whose `end` is None has no upper bound.

    >>> tree = RangeTree()
    >>> tree.add(b"a", b"e", "early"); tree.add(b"d", None, "late")
    >>> tree.find(b"d"), tree.find(b"e")
    (['early', 'late'], ['late'])
    """

    __slots__ = ("_root", "_weight")

    def __init__(self) -> None:
        self._root: _Node[Item] | None = None
        self._weight = 1

    def __bool__(self) -> bool:
        return self._root is not None

    def add(self, start: bytes, end: bytes | None, item: Item) -> None:
        self._weight = (self._weight * _STEP + _ADD) & _MASK
        self._root = _add(self._root, _Node(start, end, item, self._weight))

    def remove(self, start: bytes, end: bytes | None) -> None:
        """Remove a range, which must be in the tree."""
        self._root = _remove(self._root, _order(start, end))

    def find(self, key: bytes) -> list[Item]:
        """Return the items whose range contains the key, in the order of their starts."""
        found: list[Item] = []
        _find(self._root, key, found)
        return found

    def check_invariants(self) -> int:
        """Assert the rules in the docstring of the node, and the order of the ranges. Return the
        number of ranges.
        """
        nodes: list[_Node[Item]] = []
        _check(self._root, nodes)
        orders = [node.order for node in nodes]
        assert orders == sorted(orders), "ranges out of order"
        assert all(a != b for a, b in pairwise(orders)), "a range twice"
        return len(nodes)


def _order(start: bytes, end: bytes | None) -> tuple[bytes, bool, bytes]:
    return start, end is None, end or b""


def _add(node: _Node[Item] | None, new: _Node[Item]) -> _Node[Item]:
    if node is None:
        return new
    if new.weight > node.weight:
        new.left, new.right = _split(node, new.order)
        return new.settle()
    if new.order < node.order:
        node.left = _add(node.left, new)
    else:
        node.right = _add(node.right, new)
    return node.settle()


def _remove(node: _Node[Item] | None, order: tuple[bytes, bool, bytes]) -> _Node[Item] | None:
    assert node is not None, f"no range {order}"
    if order == node.order:
        return _join(node.left, node.right)
    if order < node.order:
        node.left = _remove(node.left, order)
    else:
        node.right = _remove(node.right, order)
    return node.settle()


def _split(
    node: _Node[Item] | None, order: tuple[bytes, bool, bytes]
) -> tuple[_Node[Item] | None, _Node[Item] | None]:
    """Split a tree into the nodes below `order` and all other nodes."""
    if node is None:
        return None, None
    if node.order < order:
        node.right, rest = _split(node.right, order)
        return node.settle(), rest
    below, node.left = _split(node.left, order)
    return below, node.settle()


def _join(left: _Node[Item] | None, right: _Node[Item] | None) -> _Node[Item] | None:
    """Join two trees. All ranges in `left` must be below all ranges in `right`."""
    if left is None or right is None:
        return left or right
    if left.weight > right.weight:
        left.right = _join(left.right, right)
        return left.settle()
    right.left = _join(left, right.left)
    return right.settle()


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
    assert node.settle().reach == reach, f"reach of [{node.start!r}, {node.end!r}) is {reach!r}"
    for child in (node.left, node.right):
        assert child is None or child.weight <= node.weight, "a child outweighs its parent"
    _check(node.left, nodes)
    nodes.append(node)
    _check(node.right, nodes)
