"""Runs S3 servers that have the bucket `backups`, and puts their settings in the environment."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness import serving
from tests.waiting import wait_until

KEY_ID, SECRET = "backup", "very-secret"


def client_environment(address: str) -> dict[str, str]:
    return {
        "AWS_ENDPOINT_URL": f"http://{address}",
        "AWS_ACCESS_KEY_ID": KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET,
    }


@contextmanager
def serving_s3(
    command: list[str],
    address: str,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    **bucket: bool,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server that listens at `address`, HOST:PORT. `bucket` has CreateBucket's options."""
    boto3 = pytest.importorskip("boto3")
    for name, value in client_environment(address).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", None)  # It caches credentials.

    def created() -> bool:
        try:
            boto3.client("s3").create_bucket(Bucket="backups", **bucket)
        except Exception as error:  # The server is still starting.
            print(error)
            return False
        return True

    with serving(command, directory) as process:
        wait_until("the S3 server", created, 120)
        yield process


@contextmanager
def serving_minio(
    address: str, directory: Path, monkeypatch: pytest.MonkeyPatch, **bucket: bool
) -> Iterator[None]:
    if not shutil.which("minio"):
        pytest.skip("MinIO is not installed")
    settings = {"ROOT_USER": KEY_ID, "ROOT_PASSWORD": SECRET, "BROWSER": "off", "UPDATE": "off"}
    for name, value in settings.items():
        monkeypatch.setenv(f"MINIO_{name}", value)
    command = ["minio", "server", f"--address={address}", "--certs-dir=certs", "data"]
    with serving_s3(command, address, directory, monkeypatch, **bucket):
        yield
