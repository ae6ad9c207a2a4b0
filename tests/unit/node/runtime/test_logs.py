"""Log formats and log files."""

from __future__ import annotations

import gzip
import json
import logging
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from esker.node.runtime.logs import (
    JsonFormatter,
    KeyValueFormatter,
    Rotation,
    configure,
)


def record(level: int, message: str, *values: object, **fields: object) -> logging.LogRecord:
    made = logging.makeLogRecord(
        {"name": "esker.raft", "levelno": level, "msg": message, "args": values, **fields}
    )
    made.created, made.msecs = 0.0, 7.0
    return made


def test_line() -> None:
    line = KeyValueFormatter("n1").format(
        record(logging.INFO, "became leader at %d", 5, term=7, reason="a timeout")
    )
    assert line == (
        "time=1970-01-01T00:00:00.007Z level=info node=n1 logger=esker.raft"
        ' msg="became leader at 5" term=7 reason="a timeout"'
    )


def test_json_line_starts_with_etcds_keys() -> None:
    made = record(logging.WARNING, "slow %s", "disk", filename="wal.py", lineno=7, seconds=1.5)
    assert json.loads(JsonFormatter("n1").format(made)) == {
        "level": "warn",
        "ts": "1970-01-01T00:00:00.007Z",
        "logger": "esker.raft",
        "caller": "wal.py:7",
        "msg": "slow disk",
        "node": "n1",
        "seconds": 1.5,
    }


def test_traceback_stays_in_the_line() -> None:
    try:
        raise ValueError("broken\nhere")
    except ValueError:
        line = KeyValueFormatter("n1").format(
            record(logging.ERROR, "stopped", exc_info=sys.exc_info())
        )
    assert "\n" not in line
    assert r"ValueError: broken\nhere" in line


@pytest.fixture
def root() -> Iterator[logging.Logger]:
    """The root logger, restored afterwards."""
    logger = logging.getLogger()
    handlers, level = logger.handlers[:], logger.level
    logger.handlers[:] = []
    yield logger
    for handler in logger.handlers:
        handler.close()
    logger.handlers[:] = handlers
    logger.setLevel(level)


def test_unopenable_file_leaves_logging_unchanged(tmp_path: Path, root: logging.Logger) -> None:
    configure(level="info", outputs=["stderr"], node="n1")
    before = root.handlers[:]
    with pytest.raises(OSError, match="nowhere"):
        configure(level="info", outputs=[str(tmp_path / "nowhere" / "log")], node="n1")
    assert root.handlers == before


def test_renamed_file_is_reopened(tmp_path: Path, root: logging.Logger) -> None:
    file = tmp_path / "log"
    configure(level="info", outputs=[str(file)], node="n1")
    logging.getLogger("esker.test").info("first")
    file.rename(tmp_path / "log.1")
    logging.getLogger("esker.test").info("second")
    assert "first" in (tmp_path / "log.1").read_text()
    assert "second" in file.read_text()


def test_rotation_compresses_and_prunes_backups(tmp_path: Path, root: logging.Logger) -> None:
    file = tmp_path / "esker.log"
    rotation = Rotation(maxsize=1, maxbackups=2, compress=True)
    configure(level="info", outputs=[str(file)], node="n1", rotation=rotation)
    unrelated = set(threading.enumerate())
    for name in ("one", "two", "three", "four"):
        logging.getLogger("esker.test").info(name + "." * 1_100_000)
        for thread in set(threading.enumerate()) - unrelated:
            thread.join()
    kept = sorted(tmp_path.glob("esker-*.log.gz"))
    texts = [gzip.decompress(path.read_bytes()) for path in kept]
    assert [text.count(b"two") for text in texts] == [1, 0]
    assert "four" in file.read_text()


def test_rotation_works_beside_logrotate(tmp_path: Path, root: logging.Logger) -> None:
    file, theirs = tmp_path / "esker.log", tmp_path / "esker.log.1"
    configure(level="info", outputs=[str(file)], node="n1", rotation=Rotation(maxsize=1))
    logging.getLogger("esker.test").info("first")
    file.rename(theirs)
    unrelated = set(threading.enumerate())
    for _ in range(3):
        logging.getLogger("esker.test").info("." * 600_000)
    for thread in set(threading.enumerate()) - unrelated:
        thread.join()
    assert theirs.read_text().count("\n") == 1
    assert len(list(tmp_path.glob("esker-*.log"))) == 1


def test_a_failed_rotation_is_reported(tmp_path, root, monkeypatch, capsys) -> None:
    def deny(*_):
        raise PermissionError("cannot rename")

    file = tmp_path / "esker.log"
    configure(level="info", outputs=[str(file)], node="n1", rotation=Rotation(maxsize=1))
    monkeypatch.setattr(Path, "rename", deny)
    monkeypatch.setattr(logging, "raiseExceptions", True)
    for text in ("." * 1_100_000, "later"):
        logging.getLogger("esker.test").info(text)
    assert "cannot rename" in capsys.readouterr().err
    assert "later" in file.read_text()
