"""The calls that a member in a pod makes to the Kubernetes API, as its service account."""

from __future__ import annotations

import http.client
import json
import os
import ssl
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote, urlencode

from esker.node.net.tls_trust import configure_trust

CONFIG_MAP = "configmap:"
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_SECONDS = 3.0


class ApiServer:
    """One connection, for a `with` block. Everything blocks, and raises OSError or ValueError."""

    def __init__(self) -> None:
        host, port = (os.environ.get(f"KUBERNETES_SERVICE_{part}") for part in ("HOST", "PORT"))
        if not host or not port:
            raise OSError("this process is not running in a pod")
        self._namespace = (ACCOUNT / "namespace").read_text().strip()
        self._token = (ACCOUNT / "token").read_text().strip()  # The kubelet rotates it.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        configure_trust(context, str(ACCOUNT / "ca.crt"))
        self._connection = http.client.HTTPSConnection(
            host, int(port), timeout=TIMEOUT_SECONDS, context=context
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def config_map(self, name: str) -> dict[str, str] | None:
        """Return the data of a ConfigMap in the pod's namespace, or None if there is none.

        A mounted ConfigMap would lag by a minute, and is not updated in a terminating pod.
        """
        try:
            return dict(self._call("GET", self._path_of(name)).get("data", {}))
        except FileNotFoundError:
            return None

    def set_config_map_key(self, name: str, key: str, value: str) -> None:
        """Set one key, and create the ConfigMap if needed. Unlike a POST, RBAC can limit this to
        one name. Each key has its own field manager, or applying it would delete the others.
        """
        data = {key: value}
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}
        path = f"{self._path_of(name)}?fieldManager=esker-{key}&force=true"
        self._call("PATCH", path, json.dumps(body))

    def pod_addresses(self, domain: str) -> dict[str, str]:
        """Return what the cluster's DNS would say without its cache, by host name.

        `domain` is that of a headless Service, such as `esker-peers.default.svc`.
        """
        query = {"labelSelector": f"kubernetes.io/service-name={domain.partition('.')[0]}"}
        path = f"/apis/discovery.k8s.io/v1/namespaces/{self._namespace}/endpointslices"
        return {
            f"{endpoint['hostname']}.{domain}": endpoint["addresses"][0]
            for part in self._call("GET", f"{path}?{urlencode(query)}")["items"]
            for endpoint in part.get("endpoints") or ()
            if "hostname" in endpoint
        }

    def claims(self) -> list[str]:
        """Return the names of the namespace's PersistentVolumeClaims that may have data.

        A deleted one is left out, since a pod on a dead node keeps it listed indefinitely. An
        unbound one is not: it may bind to an existing volume once its pod is scheduled.
        """
        path = f"/api/v1/namespaces/{self._namespace}/persistentvolumeclaims"
        return [
            claim["metadata"]["name"]
            for claim in self._call("GET", path)["items"]
            if not claim["metadata"].get("deletionTimestamp")
        ]

    def _path_of(self, config_map: str) -> str:
        return f"/api/v1/namespaces/{self._namespace}/configmaps/{quote(config_map)}"

    def _call(self, method: str, path: str, patch: str | None = None) -> Any:
        headers = {"Authorization": f"Bearer {self._token}"}
        if patch:
            headers["Content-Type"] = "application/apply-patch+yaml"
        try:
            self._connection.request(method, path, patch, headers)
            response = self._connection.getresponse()
            body = response.read()
        except http.client.HTTPException as error:
            raise OSError(f"{method} {path}: {error!r}") from error
        if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
            kind = FileNotFoundError if response.status == HTTPStatus.NOT_FOUND else OSError
            raise kind(f"{method} {path}: {response.status} {response.reason}")
        return json.loads(body)
