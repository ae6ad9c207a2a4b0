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

from esker.protocol.tls_trust import configure_trust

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

    def config_map(self, name: str) -> dict[str, str]:
        """Return the data of a ConfigMap in the pod's namespace.

        A mounted ConfigMap would lag by a minute, and is not updated in a terminating pod.
        """
        path = f"/api/v1/namespaces/{self._namespace}/configmaps/{quote(name)}"
        return dict(self._get(path).get("data", {}))

    def pod_addresses(self, domain: str) -> dict[str, str]:
        """Return what the cluster's DNS would say without its cache, by host name.

        `domain` is that of a headless Service, such as `esker-peers.default.svc`.
        """
        query = {"labelSelector": f"kubernetes.io/service-name={domain.partition('.')[0]}"}
        path = f"/apis/discovery.k8s.io/v1/namespaces/{self._namespace}/endpointslices"
        return {
            f"{endpoint['hostname']}.{domain}": endpoint["addresses"][0]
            for part in self._get(f"{path}?{urlencode(query)}")["items"]
            for endpoint in part.get("endpoints") or ()
            if "hostname" in endpoint
        }

    def _get(self, path: str) -> Any:
        headers = {"Authorization": f"Bearer {self._token}"}
        try:
            self._connection.request("GET", path, headers=headers)
            response = self._connection.getresponse()
            body = response.read()
        except http.client.HTTPException as error:
            raise OSError(f"GET {path}: {error!r}") from error
        if response.status != HTTPStatus.OK:
            raise OSError(f"GET {path}: {response.status} {response.reason}")
        return json.loads(body)
