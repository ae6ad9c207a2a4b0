"""gRPC, JSON and the pages, through proxies. HAProxy and Caddy reach the member over TLS."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

import esker
from esker.client import Rejected, RequestTooLarge, op
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background, ok, run
from tests.cluster.etcd_programs import REFERENCE, needs_reference
from tests.cluster.harness import Member, free_port, serving
from tests.cluster.json_client import Client
from tests.cluster.operating import says
from tests.waiting import wait_until

pytestmark = pytest.mark.compat

HAPROXY = """
global
    maxconn 300
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
listen esker
    bind {address}
    server n1 {member} ssl ca-file {ca} alpn {alpn}
"""
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path body; fastcgi_temp_path body;
    uwsgi_temp_path body; scgi_temp_path body;
    upstream esker {{ server {member}; keepalive 256; }}
    server {{
        listen {address} http2;
        location / {{ grpc_pass grpc://esker; }}
    }}
}}
"""
CADDY = """{{
    admin off
    servers {{
        protocols h1 h2c
    }}
}}
http://{address} {{
    bind 127.0.0.1
    reverse_proxy https://{member}
}}
"""


@pytest.fixture
def member(new_cluster: NewCluster) -> Member:
    """It serves TLS and plaintext on the same port."""
    (member,) = new_cluster(1)
    certificate, key = Authority(member.directory).issue("server")
    urls = f"http://{member.endpoint},https://{member.endpoint}"
    member.flags |= {
        "cert-file": str(certificate),
        "key-file": str(key),
        "listen-client-urls": urls,
    }
    member.start()
    says(member, "ready to serve")
    return member


@contextmanager
def proxy(member: Member, command: str, config: str = "", **values: str) -> Iterator[str]:
    """Run a proxy, check gRPC through it, and yield its URL."""
    directory, address = member.directory, f"127.0.0.1:{free_port()}"
    values |= {"address": address, "member": member.endpoint, "ca": f"{directory}/authority.pem"}
    (directory / "config").write_text(config.format(**values))
    words, at = command.format(**values).split(), f"http://{address}"
    if not shutil.which(words[0]):
        pytest.skip(f"{words[0]} is not installed")
    with serving(words, directory, HOME=str(directory), SSL_CERT_FILE=values["ca"]):
        wait_until("the proxy serves", lambda: run("put", "a", "1", at=at).code == 0)
        with Background("watch", "b", "--rev=1", at=at) as watch:
            lease = ok("lease", "grant", "60", at=at).split()[1]
            ok("put", "b", "2", f"--lease={lease}", at=at)
            assert "TTL(60)" in ok("lease", "keep-alive", "--once", lease, at=at)
            assert watch.wait_lines(3) == ["PUT", "b", "2"]
        assert ok("get", "a", at=at) == "a\n1\n"
        yield at


def check_http(url: str) -> None:
    with closing(Client(url)) as client:
        value = os.urandom(1_000_000)
        client.put(b"large", value)
        assert client.prefix(b"large").kvs[0].value == value
        assert value in b"".join(client.snapshot())
        assert client.healthy() and client.metrics()["etcd_server_has_leader"] == 1
        assert client.send("GET", "/ui/")[0] == 200 and client.send("GET", "/none")[0] == 404


async def connections_for_many_calls(url: str) -> int:
    """Make more calls at a time than a proxy allows on one connection."""
    loop, dialed = asyncio.get_running_loop(), []
    connect = loop.create_connection
    loop.create_connection = lambda *args, **options: dialed.append(1) or connect(*args, **options)
    async with esker.connect(url, timeout=30) as kv, kv.watch("many") as watch:
        writes = await asyncio.gather(*(kv.put("many", "") for _ in range(600)))
        revisions = [(await anext(watch)).kv.mod_revision for _ in writes]
        assert revisions == sorted(each.revision for each in writes)
    return len(dialed)


@pytest.mark.parametrize("alpn", ["h2,http/1.1", "h2"])
def test_haproxy(member: Member, alpn: str) -> None:
    with proxy(member, "haproxy -f config", HAPROXY, alpn=alpn) as url:
        check_http(url)
        assert asyncio.run(connections_for_many_calls(url)) == 1


def test_nginx(member: Member) -> None:
    with proxy(member, f"nginx -e stderr -p {member.directory} -c config", NGINX) as url:
        assert asyncio.run(connections_for_many_calls(url)) == 1
        with esker.connect_blocking(url, timeout=30) as kv, pytest.raises(RequestTooLarge):
            kv.put("large", bytes(1200 << 10))


def test_caddy(member: Member) -> None:
    with proxy(member, "caddy run --adapter caddyfile --config config", CADDY) as url:
        check_http(url)


@needs_reference
def test_etcds_gateway(member: Member) -> None:
    flags = "--endpoints={member} --listen-addr={address}"
    with proxy(member, f"{REFERENCE.etcd} gateway start {flags}") as url:
        check_http(url)


@needs_reference
def test_etcds_grpc_proxy(member: Member) -> None:
    flags = "--endpoints={member} --listen-addr={address}"
    with proxy(member, f"{REFERENCE.etcd} grpc-proxy start {flags}") as url:
        assert ok("lock", "name", "echo", "held", at=url) == "held\n"
        with esker.connect_blocking(url, timeout=30) as kv, kv.lease(3) as lease:
            watches = {key: kv.watch(key) for key in "abc"}
            time.sleep(4)
            for key, watch in watches.items():
                kv.put(key, "1", lease=lease)
                assert next(watch).kv.key == key.encode()


@needs_reference
async def test_recipes_through_etcds_grpc_proxy(member: Member) -> None:
    flags = "--endpoints={member} --listen-addr={address}"
    with proxy(member, f"{REFERENCE.etcd} grpc-proxy start {flags}") as url:
        async with esker.connect(url, timeout=30) as kv, kv.mirror("f/") as mirror:
            with pytest.raises(Rejected, match="duplicate key"):
                await kv.txn(then=[op.put("a", "1"), op.put("a", "2")])
            jobs = kv.queue("q")
            await asyncio.gather(*(jobs.put("", id=name) for name in "abac"))
            assert await jobs.count() == 3
            written = time.monotonic()
            await asyncio.to_thread(
                wait_until, "a confirmation", lambda: time.monotonic() - mirror.age > written + 0.1
            )
