"""Tests of `node.activity`."""
