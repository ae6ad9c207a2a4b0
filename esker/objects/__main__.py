"""Runs `describe` as a child process of a member (see `node/services/describe.py`).

Reads its arguments from stdin as a MessagePack array, and prints its result as JSON.
"""

from __future__ import annotations

import json
import sys

import msgspec

from esker.objects.describe import describe

if __name__ == "__main__":
    print(json.dumps(describe(*msgspec.msgpack.decode(sys.stdin.buffer.read()))), end="")
