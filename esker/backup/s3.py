"""A backup destination in an S3-compatible bucket.

Settings come from where the AWS CLI finds them: `AWS_*` variables, then the profile in `~/.aws`.
Only the requests that nearly every store implements are used.
"""

from __future__ import annotations

import base64
import hashlib
import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from typing import IO, Any
from urllib.parse import unquote_plus

import boto3
import botocore.session
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from esker.backup.errors import BadBackupFile, DestinationError
from esker.encryption import NO_KEYS, Keys

log = logging.getLogger(__name__)

_FAILURES = (
    *(Boto3Error, BotoCoreError, ClientError, ResponseParserError, ValueError),
    HTTPError,  # botocore does not translate a TLS error in the middle of a body.
    *(OSError, RuntimeError),  # Nor a failure to renew its credentials.
)
_REASON_CHARACTERS = 500
"""An error may quote a whole response."""
_NOT_AVAILABLE = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_IMPLEMENTED)
_DIRECTORY_BUCKET = "--x-s3"
"""Ends the name of an S3 Express bucket, which does not support StartAfter."""
_DOWNLOAD_ATTEMPTS = 3
_CHUNK_BYTES = 1 << 16
_PARALLEL_DELETES = 16
"""An hour has 3,600 change files, and S3 takes about 50 ms for each."""
_CONFIG = Config(connect_timeout=5, read_timeout=30, max_pool_connections=20)
_SETTINGS = {
    # Each has botocore's form: (name in a profile, variables, default, conversion).
    # Unlike the AWS CLI, botocore ignores AWS_REGION.
    "region": ("region", ["AWS_REGION", "AWS_DEFAULT_REGION"], None, None),
    "retry_mode": ("retry_mode", "AWS_RETRY_MODE", "standard", None),
    # Many S3-compatible servers reject the newer checksum headers. Our files have their own.
    **{
        name: (name, f"AWS_{name.upper()}", "when_required", None)
        for name in ("request_checksum_calculation", "response_checksum_validation")
    },
}
_ONE_PART_AT_A_TIME = TransferConfig(use_threads=False)
"""Limits an upload to 8 MiB of memory."""


class Bucket:
    """See `Destination`. Objects get no ACL, so they are as private as the bucket."""

    def __init__(self, url: str, keys: Keys = NO_KEYS) -> None:
        self.url, self.keys = url, keys
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        with self._errors("use"):
            self._s3 = _new_client()

    def names(self, folder: str = "", after: str = "") -> Iterator[str]:
        prefix = f"{self._prefix}{folder}/" if folder else self._prefix
        can_skip = after and not self._bucket.endswith(_DIRECTORY_BUCKET)
        start = {"StartAfter": self._prefix + after} if can_skip else {}
        for found in self._list("Contents", Prefix=prefix, **start):
            if (name := found["Key"].removeprefix(self._prefix)) > after:
                yield name

    def folders(self) -> list[str]:
        found = self._list("CommonPrefixes", Prefix=self._prefix, Delimiter="/")
        return [each["Prefix"].removeprefix(self._prefix).rstrip("/") for each in found]

    def read(self, name: str, target: IO[bytes]) -> None:
        """botocore retries a request, but not a body that breaks off."""
        for attempt in range(1, _DOWNLOAD_ATTEMPTS + 1):
            with self._errors("read from"):
                try:
                    body = self._s3.get_object(Bucket=self._bucket, Key=self._prefix + name)["Body"]
                except self._s3.exceptions.NoSuchKey as error:
                    raise BadBackupFile(name, "is missing") from error
            try:
                with closing(body):
                    target.writelines(self._chunks(body))
            except DestinationError:
                if attempt == _DOWNLOAD_ATTEMPTS:
                    raise
                target.seek(0)
                target.truncate()
            else:
                return

    def _chunks(self, body: Any) -> Iterator[bytes]:
        with self._errors("read from"):
            yield from body.iter_chunks(_CHUNK_BYTES)

    def write(self, name: str, source: IO[bytes]) -> None:
        with self._errors("write to"):
            key = self._prefix + name
            self._s3.upload_fileobj(source, self._bucket, key, Config=_ONE_PART_AT_A_TIME)

    def delete(self, names: Sequence[str]) -> None:
        """Some stores lack the bulk delete, and the others disagree about its checksum."""

        def delete_one(name: str) -> None:
            with self._errors("delete from"), suppress(self._s3.exceptions.NoSuchKey):
                self._s3.delete_object(Bucket=self._bucket, Key=self._prefix + name)

        with ThreadPoolExecutor(_PARALLEL_DELETES) as pool:
            list(pool.map(delete_one, names))

    def delete_abandoned(self, before: float, is_ours: Callable[[str], object]) -> None:
        # Without the encoding, a control character in another program's key breaks the XML.
        pages = self._s3.get_paginator("list_multipart_uploads").paginate(
            Bucket=self._bucket, Prefix=self._prefix, EncodingType="url"
        )
        with self._errors("abort uploads in"):
            try:
                for upload in (each for page in pages for each in page.get("Uploads", [])):
                    key, started = upload["Key"], upload.get("Initiated")
                    is_old = started and started.timestamp() < before
                    if is_old and is_ours(key.removeprefix(self._prefix)):
                        self._abort(key, upload["UploadId"])
            except ClientError as error:
                # A tenant of a shared bucket may not be allowed to see everybody's uploads.
                if error.response["ResponseMetadata"]["HTTPStatusCode"] not in _NOT_AVAILABLE:
                    raise
                log.info("leaving any unfinished uploads to the bucket's lifecycle: %s", error)

    def _abort(self, key: str, upload: str) -> None:
        with suppress(self._s3.exceptions.NoSuchUpload):  # A second process was faster.
            self._s3.abort_multipart_upload(Bucket=self._bucket, Key=key, UploadId=upload)

    def _list(self, field: str, **arguments: str) -> Iterator[Any]:
        with self._errors("list"):
            pages = self._s3.get_paginator("list_objects_v2")
            for page in pages.paginate(Bucket=self._bucket, **arguments):
                # botocore would stop here as if at the end, and the other files would seem lost.
                if page.get("IsTruncated", True) and not page.get("NextContinuationToken"):
                    raise ValueError("the response is not a complete ListObjectsV2 result")
                yield from page.get(field, [])

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except _FAILURES as error:
            reason = " ".join(str(error).split())[:_REASON_CHARACTERS]
            raise DestinationError(f"cannot {action} {self.url}: {reason}") from error


def _new_client() -> Any:
    session = boto3.Session(botocore_session=botocore.session.Session(_SETTINGS))
    client = session.client("s3", config=_CONFIG)
    if client.meta.config.request_checksum_calculation == "when_required":
        for operation in ("PutObject", "UploadPart"):
            client.meta.events.register(f"provide-client-params.s3.{operation}", _add_md5)
    client.meta.events.register("after-call.s3.ListMultipartUploads", _decode_uploads)
    return client


def _decode_uploads(parsed: dict[str, Any], **_: object) -> None:
    """botocore decodes the keys in listings of objects, but not in those of uploads."""
    if parsed.get("EncodingType") == "url":
        parsed["NextKeyMarker"] = unquote_plus(parsed.get("NextKeyMarker", ""))
        for upload in parsed.get("Uploads", []):
            upload["Key"] = unquote_plus(upload["Key"])


def _add_md5(params: dict[str, Any], **_: object) -> None:
    """Object Lock rejects an upload without a checksum, and every store knows this one."""
    body = params["Body"]
    start = body.tell()
    digest = hashlib.md5(body.read(), usedforsecurity=False).digest()
    body.seek(start)
    params["ContentMD5"] = base64.b64encode(digest).decode()
