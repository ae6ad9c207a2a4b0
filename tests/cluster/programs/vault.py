"""Runs an unmodified Vault server, from the PATH, that keeps its storage and HA lock in etcd."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.cluster.harness import free_port, serving
from tests.waiting import wait_until

VAULT = shutil.which("vault")
START_SECONDS = 180.0
REQUEST_SECONDS = 90.0


class Vault:
    """A client for the HTTP API. Paths are relative to `/v1/`."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.root_token = ""

    def send(self, method: str, path: str, body: object = None, token: str = "") -> tuple[int, Any]:
        """Return the HTTP status and the decoded body. The default token is the root token."""
        headers = {"X-Vault-Token": token or self.root_token}
        with closing(HTTPConnection(self.address, timeout=REQUEST_SECONDS)) as connection:
            content = None if body is None else json.dumps(body)
            connection.request(method, f"/v1/{path}", content, headers)
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "{}")

    def call(self, method: str, path: str, body: object = None, token: str = "") -> Any:
        """Return the decoded body of a request that must succeed."""
        status, response = self.send(method, path, body, token)
        assert status < HTTPStatus.MULTIPLE_CHOICES, f"{method} {path}: {status} {response}"
        return response

    def mount_kv(self, path: str) -> None:
        """Mount a KV v2 engine, and wait for it: it rejects requests while it initializes."""
        self.call("POST", f"sys/mounts/{path}", {"type": "kv", "options": {"version": "2"}})
        wait_until(f"{path}/ is ready", lambda: self.serves(f"{path}/config"))

    def add_approle(self, name: str, policy: str, **settings: object) -> dict[str, str]:
        """Create a role with its own HCL policy, and return the credentials for `login`."""
        if "approle/" not in self.call("GET", "sys/auth")["data"]:
            self.call("POST", "sys/auth/approle", {"type": "approle"})
        role = f"auth/approle/role/{name}"
        self.call("PUT", f"sys/policies/acl/{name}", {"policy": policy})
        self.call("POST", role, {"token_policies": [name], **settings})
        return {
            "role_id": self.call("GET", f"{role}/role-id")["data"]["role_id"],
            "secret_id": self.call("POST", f"{role}/secret-id")["data"]["secret_id"],
        }

    def login(self, credentials: dict[str, str]) -> str:
        """Return a new token for an AppRole."""
        return str(self.call("POST", "auth/approle/login", credentials)["auth"]["client_token"])

    def serves(self, path: str) -> bool:
        return self.send("GET", path)[0] == HTTPStatus.OK


@contextmanager
def running_vault(directory: Path, endpoints: Iterable[str]) -> Iterator[Vault]:
    """Yield an initialized, unsealed and active server."""
    vault = Vault(f"127.0.0.1:{free_port()}")
    cluster_address = f"127.0.0.1:{free_port()}"
    listener = {"address": vault.address, "cluster_address": cluster_address, "tls_disable": True}
    settings = {
        "storage": {"etcd": {"address": ",".join(endpoints), "ha_enabled": "true"}},
        "listener": {"tcp": listener},
        "api_addr": f"http://{vault.address}",
        "cluster_addr": f"https://{cluster_address}",
        "disable_mlock": True,
    }
    (directory / "vault.json").write_text(json.dumps(settings))

    def serves(path: str) -> bool:
        assert process.poll() is None, "Vault has exited"
        return vault.serves(path)

    with serving(["vault", "server", "-config=vault.json"], directory) as process:
        wait_until("Vault is listening", lambda: serves("sys/seal-status"), START_SECONDS)
        keys = vault.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        vault.root_token = keys["root_token"]
        vault.call("PUT", "sys/unseal", {"key": keys["keys"][0]})
        wait_until("Vault is active", lambda: serves("sys/health"), START_SECONDS)
        yield vault
