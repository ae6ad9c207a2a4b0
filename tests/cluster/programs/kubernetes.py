"""Runs kube-apiserver (1.30 or later, from `KUBE_APISERVER`) on esker or etcd, and talks to it."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, Self

import aiohttp
import pytest

from tests.cluster.certificates import Authority
from tests.cluster.harness import free_port

START_SECONDS = 240.0
TOKEN = "secret-of-the-administrator"
UNDECIDED = frozenset({429, 500, 502, 503, 504})
"""What an API server returns if its store is unreachable. The request may have taken effect."""


class Response(NamedTuple):
    status: int
    body: dict[str, Any]

    @property
    def undecided(self) -> bool:
        """Whether the API server could not reach its store.

        A Service's address is allocated in the store, and a failure there is reported as 422.
        """
        no_address = "failed to allocate IP" in self.body.get("message", "")
        return self.status in UNDECIDED or no_address


class Event(NamedTuple):
    kind: str
    name: str
    revision: int


class ApiServer:
    """An API server on loopback with its own certificates, as an async context manager.

    `flags` are appended to its command line. Requests are made as an administrator.
    """

    def __init__(self, program: str, directory: Path, stores: Iterable[str], *flags: str) -> None:
        authority = Authority(directory)
        certificate, key = authority.issue("kube-apiserver")
        tokens = directory / "tokens.csv"
        tokens.write_text(f"{TOKEN},administrator,1,system:masters\n")
        port = free_port()
        self._url = f"https://127.0.0.1:{port}"
        self._trust = ssl.create_default_context(cafile=str(authority.certificate))
        self._authority = authority.certificate
        self._log = directory / "log"
        self._command = [
            program,
            f"--etcd-servers={','.join(stores)}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/12",
            "--authorization-mode=RBAC",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={tokens}",
            "--service-account-issuer=https://localhost",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            *flags,
        ]

    async def __aenter__(self) -> Self:
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
            )
        self._session = aiohttp.ClientSession(
            self._url,
            headers={"Authorization": f"Bearer {TOKEN}"},
            connector=aiohttp.TCPConnector(ssl=self._trust, limit=0),
            timeout=aiohttp.ClientTimeout(total=None, sock_read=240),
        )
        try:
            await self._wait_ready()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()

    async def _wait_ready(self) -> None:
        async with asyncio.timeout(START_SECONDS):
            while not await self._ready():
                assert self._process.returncode is None, f"ended:\n{self.log()}"
                await asyncio.sleep(0.1)

    async def _ready(self) -> bool:
        try:
            async with self._session.get("/readyz") as response:
                return response.status == 200
        except aiohttp.ClientError:
            return False

    def kubeconfig(self) -> Path:
        """Write a file with which other programs connect as the administrator."""
        server = {"server": self._url, "certificate-authority": str(self._authority)}
        settings = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        kubeconfig = self._log.with_name("kubeconfig")
        kubeconfig.write_text(json.dumps(settings))
        return kubeconfig

    @asynccontextmanager
    async def controller_manager(self, *flags: str) -> AsyncIterator[None]:
        """Run the kube-controller-manager that is installed next to the API server."""
        command = [
            Path(self._command[0]).with_name("kube-controller-manager"),
            f"--kubeconfig={self.kubeconfig()}",
            "--secure-port=0",
            "--kube-api-qps=500",
            "--kube-api-burst=500",
            *flags,
        ]
        with self._log.with_name("controller-manager.log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
            )
        try:
            yield
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    def log(self, lines: int = 40) -> str:
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-lines:])

    async def call(self, method: str, path: str, body: object = None, **query: str) -> Response:
        """Send one request, without retries."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        async with self._session.request(
            method, path, json=body, params=query, headers={"Content-Type": kind}
        ) as response:
            return Response(response.status, await response.json())

    async def decide(self, method: str, path: str, body: object = None, **query: str) -> Response:
        """Retry a request until its outcome is known.

        A retried create can return 409, and a retried delete 404, if an earlier attempt succeeded.
        """
        repeated = False
        while True:
            response = await self.call(method, path, body, **query)
            if repeated and (method, response.status) in {("POST", 409), ("DELETE", 404)}:
                return Response(200, response.body)
            if not response.undecided:
                return response
            repeated = True
            await asyncio.sleep(0.05)

    async def pages(self, path: str, limit: int) -> tuple[int, list[str]]:
        """List all pages. Return the revision and the names in the order received."""
        names: list[str] = []
        query = {"limit": str(limit)}
        revisions = set()
        while True:
            status, body = await self.decide("GET", path, **query)
            assert status == 200, body
            names += [item["metadata"]["name"] for item in body["items"]]
            revisions.add(int(body["metadata"]["resourceVersion"]))
            if not (following := body["metadata"].get("continue")):
                assert len(revisions) == 1, f"pages of different revisions: {revisions}"
                return revisions.pop(), names
            query["continue"] = following

    async def watch(self, path: str, revision: int) -> AsyncIterator[Event]:
        """Yield the events after `revision`, indefinitely.

        Like Kubernetes' own clients, this resumes after the last event if the stream is closed.
        An API server without a cache closes it if its own watch reconnects during an election,
        because a member without a leader rejects that, as etcd does.
        """
        while True:
            query = {"watch": "true", "resourceVersion": str(revision)}
            async with self._session.get(path, params=query) as response:
                if response.status in UNDECIDED:
                    await asyncio.sleep(0.05)
                    continue
                assert response.status == 200, await response.text()
                async for line in response.content:
                    message = json.loads(line)
                    if message["type"] == "ERROR":
                        assert "etcdserver: no leader" in message["object"]["message"], message
                        await asyncio.sleep(0.05)
                        break
                    metadata = message["object"]["metadata"]
                    revision = int(metadata["resourceVersion"])
                    yield Event(message["type"], metadata["name"], revision)


PROGRAM = os.environ.get("KUBE_APISERVER", "")
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


with_api_server = [
    pytest.mark.compat,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PROGRAM, reason="KUBE_APISERVER does not name an API server"),
]
