"""A backup destination in an S3-compatible bucket.

Settings come from where the AWS CLI finds them: `AWS_*` variables, then the profile in `~/.aws`.
Only the requests that nearly every store implements are used.
"""

from __future__ import annotations

import base64
import hashlib
import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import IO, Any

import boto3
import botocore.session
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from esker.backup.errors import BadBackupFile, DestinationError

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

    def __init__(self, url: str) -> None:
        self.url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        with self._errors("use"):
            self._s3 = _new_client()

    def names(self, folder: str = "", after: str = "") -> Iterator[str]:
        prefix = f"{self._prefix}{folder}/" if folder else self._prefix
        start = {"StartAfter": self._prefix + after} if after else {}
        for found in self._list("list_objects_v2", "Contents", Prefix=prefix, **start):
            yield found["Key"].removeprefix(self._prefix)

    def folders(self) -> list[str]:
        found = self._list("list_objects_v2", "CommonPrefixes", Prefix=self._prefix, Delimiter="/")
        return [each["Prefix"].removeprefix(self._prefix).rstrip("/") for each in found]

    def read(self, name: str, target: IO[bytes]) -> None:
        with self._errors("read from"):
            try:
                response = self._s3.get_object(Bucket=self._bucket, Key=self._prefix + name)
            except self._s3.exceptions.NoSuchKey as error:
                raise BadBackupFile(name, "is missing") from error
            with closing(response["Body"]) as body:
                shutil.copyfileobj(body, target)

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

    def delete_abandoned(self, before: float) -> None:
        for upload in self._list("list_multipart_uploads", "Uploads", Prefix=self._prefix):
            started = upload.get("Initiated")
            if started and started.timestamp() < before:
                with self._errors("delete from"):
                    self._s3.abort_multipart_upload(
                        Bucket=self._bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                    )

    def _list(self, operation: str, field: str, **arguments: str) -> Iterator[Any]:
        with self._errors("list"):
            for page in self._s3.get_paginator(operation).paginate(
                Bucket=self._bucket, **arguments
            ):
                yield from page.get(field, [])

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except (Boto3Error, BotoCoreError, ClientError, ValueError) as error:
            reason = " ".join(str(error).split())
            raise DestinationError(f"cannot {action} {self.url}: {reason}") from error


def _new_client() -> Any:
    session = boto3.Session(botocore_session=botocore.session.Session(_SETTINGS))
    client = session.client("s3", config=_CONFIG)
    if client.meta.config.request_checksum_calculation == "when_required":
        for operation in ("PutObject", "UploadPart"):
            client.meta.events.register(f"provide-client-params.s3.{operation}", _add_md5)
    return client


def _add_md5(params: dict[str, Any], **_: object) -> None:
    """Object Lock rejects an upload without a checksum, and every store knows this one."""
    body = params["Body"]
    start = body.tell()
    digest = hashlib.md5(body.read(), usedforsecurity=False).digest()
    body.seek(start)
    params["ContentMD5"] = base64.b64encode(digest).decode()
