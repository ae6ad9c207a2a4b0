"""The requests that an S3 destination sends, and where it finds its settings."""

from __future__ import annotations

import base64
import hashlib
import os
import threading
from collections.abc import Iterator
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from pathlib import Path

import pytest

from esker.backup.destination import open_destination
from esker.backup.errors import DestinationError

pytestmark = pytest.mark.compat

URL = "s3://backups/one"


class Store(ThreadingHTTPServer):
    """Has no bulk delete, and requires Content-MD5 as Amazon does under Object Lock.

    - `seen`: the headers of every request.
    - `failure`: if set, the status of every response.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.seen: list[Message] = []
        self.deleted: set[str] = set()
        self.failure = 0


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Store

    def do_PUT(self) -> None:
        digest = base64.b64encode(hashlib.md5(self._body()).digest()).decode()
        self._respond(200 if self.headers["Content-MD5"] == digest else 400)

    def do_POST(self) -> None:
        """Start or complete a multipart upload, or reject a bulk delete."""
        self._body()
        status = 501 if self.path.endswith("?delete") else 200
        self._respond(status, b"<Result><UploadId>1</UploadId></Result>")

    def do_DELETE(self) -> None:
        self.server.deleted.add(self.path)
        self._respond(204)

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def _respond(self, status: int, body: bytes = b"") -> None:
        self.server.seen.append(self.headers)
        self.send_response(self.server.failure or status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", "1")
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    pytest.importorskip("boto3")
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
    with Store() as store:
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{store.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        threading.Thread(target=store.serve_forever, args=[0.01]).start()
        yield store
        store.shutdown()


@pytest.mark.parametrize("size", [5, 9 << 20], ids=["whole", "in parts"])
def test_uploads_have_the_checksum_that_every_store_knows(store: Store, size: int) -> None:
    open_destination(URL).write("file", BytesIO(os.urandom(size)))
    assert not [name for headers in store.seen for name in headers if "checksum" in name.lower()]


def test_files_are_deleted_without_a_bulk_delete(store: Store) -> None:
    bucket = open_destination(URL)
    bucket.delete(["a", "b"])
    assert store.deleted == {"/backups/one/a", "/backups/one/b"}
    store.failure = 403
    with pytest.raises(DestinationError, match=f"cannot delete from {URL}"):
        bucket.delete(["c"])


def test_aws_region_comes_first(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_REGION", "eu-north-1")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-west-2")
    open_destination(URL).write("file", BytesIO(b"x"))
    assert "/eu-north-1/s3/" in store.seen[0]["Authorization"]


def test_a_profile_overrides_the_defaults(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = "region=sa-east-1", "max_attempts=1", "request_checksum_calculation=when_supported"
    (tmp_path / "config").write_text("\n".join(["[profile backup]", *settings]))
    monkeypatch.setenv("AWS_PROFILE", "backup")
    store.failure = 503
    with pytest.raises(DestinationError):
        open_destination(URL).write("file", BytesIO(b"x"))
    (headers,) = store.seen
    assert "/sa-east-1/s3/" in headers["Authorization"]
    assert headers["x-amz-sdk-checksum-algorithm"]


def test_an_unknown_profile_is_an_error(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_PROFILE", "typo")
    with pytest.raises(DestinationError, match="typo"):
        open_destination(URL)
