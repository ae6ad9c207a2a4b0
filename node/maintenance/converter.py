"""The child process that converts a member's database to etcd's format.

    python -m esker.node.maintenance.converter MEMBER SOURCE TARGET

MEMBER is the parent's process ID, SOURCE the database file and TARGET an inherited file descriptor.
Standard input has the meta pages of the commit to convert, which the member keeps readable. Every
row is verified on the way. Errors go to stderr.
"""

from __future__ import annotations

import os
import sys

from esker.mvcc.errors import CorruptionError
from esker.node.files.etcd_files.convert import write_etcd_file

DAMAGED = 3
"""The exit status if the database is damaged."""


def main(member: int, source: str, target: int) -> int:
    def after_batch(_done: int, _left: int) -> None:
        if os.getppid() != member:
            sys.exit(1)
        # The kernel would write the pages out all at once later, ahead of the WAL's fsyncs.
        os.fsync(target)

    try:
        with open(target, "wb", buffering=1 << 20) as file:
            write_etcd_file(source, file, after_batch, sys.stdin.buffer.read())
    except CorruptionError as error:
        print(error.reason, file=sys.stderr)
        return DAMAGED
    except OSError as error:
        print(error.strerror, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
