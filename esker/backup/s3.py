"""A backup destination in an S3-compatible bucket.

boto3 finds the credentials, the region and the endpoint (`AWS_ENDPOINT_URL`) as the AWS CLI does.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import IO, Any

import boto3
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from esker.backup.errors import BadBackupFile, DestinationError

_CONFIG = Config(
    connect_timeout=5,
    read_timeout=30,
    retries={"mode": "standard", "total_max_attempts": 3},
    max_pool_connections=20,
    # Many S3-compatible servers reject the newer checksum headers. Our files have their own.
    request_checksum_calculation="when_required",
    response_checksum_validation="when_required",
)
_ONE_PART_AT_A_TIME = TransferConfig(use_threads=False)
"""Limits an upload to 8 MiB of memory."""


class Bucket:
    """See `Destination`. Objects get no ACL, so they are as private as the bucket."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        with self._errors("use"):
            self._s3 = boto3.client("s3", config=_CONFIG)

    def names(self, folder: str = "") -> Iterator[str]:
        prefix = f"{self._prefix}{folder}/" if folder else self._prefix
        for found in self._list("list_objects_v2", "Contents", Prefix=prefix):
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
        objects = [{"Key": self._prefix + name} for name in names]
        with self._errors("delete from"):
            response = self._s3.delete_objects(Bucket=self._bucket, Delete={"Objects": objects})
        for failed in response.get("Errors", []):
            raise DestinationError(f"cannot delete {failed['Key']}: {failed['Message']}")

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
