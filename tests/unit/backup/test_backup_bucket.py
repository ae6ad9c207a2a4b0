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
from typing import Any, NamedTuple
from unittest.mock import Mock
from urllib.parse import quote_plus, unquote

import pytest

from esker.backup.destination import open_destination
from esker.backup.errors import BadBackupFile, DestinationError
from esker.backup.files import new_generation
from esker.backup.keeper import delete_expired

pytestmark = pytest.mark.compat

URL = "s3://backups/one"


SNAPSHOT = f"{new_generation(1, 0)}/snapshots/19700101T000000.000Z_1_open1_{'0' * 16}.db.zst"


class Reply(NamedTuple):
    """The connection is closed `missing` bytes before the end of the body."""

    body: str
    status: int = 200
    missing: int = 0


def error(code: str, status: int) -> Reply:
    return Reply(f"<Error><Code>{code}</Code></Error>", status)


class Store(ThreadingHTTPServer):
    """Has no bulk delete, and requires Content-MD5 as Amazon does under Object Lock.

    - `seen`: the headers of every request.
    - `failure`: if set, the status of every response.
    - `replies`: the responses to the next GET requests, whose `paths` are recorded.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.seen: list[Message] = []
        self.deleted: set[str] = set()
        self.failure = 0
        self.replies: list[Reply] = []
        self.paths: list[str] = []


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Store

    def do_GET(self) -> None:
        self.server.paths.append(self.path)
        body, status, missing = self.server.replies.pop(0)
        self._respond(status, body.encode(), missing)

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
        if self.path.endswith("uploadId=gone"):
            self._respond(404, error("NoSuchUpload", 404).body.encode())
        else:
            self._respond(204)

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def _respond(self, status: int, body: bytes = b"", missing: int = 0) -> None:
        self.server.seen.append(self.headers)
        self.send_response(self.server.failure or status)
        self.send_header("Content-Length", str(len(body) + missing))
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
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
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


def listing(contents: str = "", truncated: str = "false") -> Reply:
    return Reply(f"<Result><IsTruncated>{truncated}</IsTruncated>{contents}</Result>")


def uploads(**keys: str) -> str:
    return "<EncodingType>url</EncodingType>" + "".join(
        f"<Upload><Key>{quote_plus(key)}</Key><UploadId>{name}</UploadId>"
        "<Initiated>2020-01-01T00:00:00Z</Initiated></Upload>"
        for name, key in keys.items()
    )


def test_only_the_backups_own_uploads_are_aborted(store: Store) -> None:
    own = f"a b/{SNAPSHOT}"
    first = uploads(foreign="a b/dump\1", nested=f"a b/c/{SNAPSHOT}", copy=f"{own}.bak", gone=own)
    markers = "<NextKeyMarker>a+b%2Fz</NextKeyMarker><NextUploadIdMarker>1</NextUploadIdMarker>"
    store.replies = [listing(), listing(first + markers, "true"), listing(uploads(own=own))]
    delete_expired(open_destination("s3://backups/a b"), SNAPSHOT.partition("/")[0], 0)
    aborted = {f"/backups/{own}?uploadId={name}" for name in ("gone", "own")}
    assert set(map(unquote, store.deleted)) == aborted
    assert "encoding-type=url" in store.paths[-1] and "key-marker=a b/z" in unquote(store.paths[-1])


@pytest.mark.parametrize("reply", [error("AccessDenied", 403), error("NotImplemented", 501)])
def test_retention_does_not_depend_on_listing_uploads(store: Store, reply: Reply) -> None:
    store.replies = [listing(), reply]
    delete_expired(open_destination(URL), SNAPSHOT.partition("/")[0], 0)


@pytest.mark.parametrize(
    "reply", [listing(truncated="true"), Reply("<html>Welcome</html>"), Reply("<Result><Con")]
)
def test_part_of_a_listing_is_an_error(
    store: Store, reply: Reply, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    store.replies = [reply]
    with pytest.raises(DestinationError, match="cannot list"):
        open_destination(URL).folders()


def test_a_directory_bucket_is_listed_without_a_start(store: Store) -> None:
    keys = "".join(f"<Contents><Key>{key}</Key></Contents>" for key in "ca")
    store.replies = [listing(keys)]
    bucket: Any = open_destination("s3://backups")
    bucket._s3.meta.events.register(
        "before-parameter-build.s3", lambda params, **_: params.update(Bucket="backups")
    )
    bucket._bucket = "backups--usw2-az1--x-s3"  # The real name would take a session's credentials.
    assert list(bucket.names(after="b")) == ["c"]
    assert "start-after" not in store.paths[0]


def test_a_download_that_breaks_off_starts_again(store: Store) -> None:
    store.replies, target = [Reply("wrong start", missing=5), Reply("whole")], BytesIO()
    open_destination(URL).read("file", target)
    assert target.getvalue() == b"whole"


@pytest.mark.parametrize("failure", [RuntimeError("still expired"), OSError("no token file")])
def test_credentials_that_cannot_be_renewed(
    store: Store, failure: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    renew = "botocore.credentials.Credentials.get_frozen_credentials"
    monkeypatch.setattr(renew, Mock(side_effect=failure))
    with pytest.raises(DestinationError, match=str(failure)):
        open_destination(URL).write("file", BytesIO(b"x"))


def test_a_tls_error_during_a_download(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """botocore does not translate it."""
    failure = pytest.importorskip("urllib3").exceptions.SSLError("bad record mac")
    monkeypatch.setattr("botocore.response.StreamingBody.read", Mock(side_effect=failure))
    store.replies = [Reply("whole")] * 9
    with pytest.raises(DestinationError, match="bad record mac"):
        open_destination(URL).read("file", BytesIO())


@pytest.mark.parametrize(
    ("reply", "kind"),
    [
        (error("NoSuchKey", 404), BadBackupFile),
        (error("NoSuchBucket", 404), DestinationError),
        (error("AccessDenied", 403), DestinationError),
        (Reply("no route", 404), DestinationError),
    ],
)
def test_only_no_such_key_means_missing(store: Store, reply: Reply, kind: type[Exception]) -> None:
    store.replies = [reply]
    with pytest.raises(kind):
        open_destination(URL).read("file", BytesIO())
