"""Fuzzes the C loops over rows against their Python twins. Run it like `tests.fuzz.http2`, in the
compiled build. With PYTHONMALLOC=debug, a write beyond a result aborts the process.
"""

from __future__ import annotations

import sys

import atheris

from esker.mvcc.lmdb.checksums import seal
from tests.property.test_row_loops import both


@atheris.instrument_func
def run(data: bytes) -> None:
    choose = atheris.FuzzedDataProvider(data)
    skip, rows = choose.ConsumeIntInRange(0, 40), []
    both("row_keys", [(choose.ConsumeInt(8), choose.ConsumeInt(8))])
    while choose.remaining_bytes():
        key, value = (choose.ConsumeBytes(choose.ConsumeIntInRange(0, 150)) for _ in range(2))
        row = key, value * choose.ConsumeIntInRange(1, 200)
        rows += seal([row]) if choose.ConsumeBool() else [row]
    both("all_intact", rows)
    both("sum_checksums", rows)
    both("join_kvs", [value for _, value in rows], skip)


if __name__ == "__main__":
    atheris.Setup([sys.argv[0], "-len_control=0", "-max_len=600", *sys.argv[1:]], run)
    atheris.Fuzz()
