"""Serves any point of a backup to the members of its cluster, for `esker recover`.

    GET /snapshot?to=TIME&generation=NAME&old-auth=true

The parameters are options of `eskerctl backup restore`, and may be left out. A snapshot has all
secrets, so only a member gets one. It proves that as it does to a peer: with a certificate for the
host of one of the endpoints or, without TLS, by connecting from that host's address.
Members keep all data in the clear, so they get it decrypted, and need no key.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress

from aiohttp import web

from esker.backup.destination import Destination
from esker.client.settings import Settings, parse_endpoints
from esker.node.net.tls import certificate_of, is_valid_for
from esker.node.runtime.children import run_child
from esker.protocol.tls_trust import configure_trust
from esker.scratch import scratch_directory

log = logging.getLogger("esker.backup")

_CHUNK_BYTES = 1 << 20


class SnapshotServer:
    """`settings` are those with which the backup reaches the cluster. `eskerctl` is a command."""

    def __init__(
        self, destination: Destination, settings: Settings, eskerctl: Sequence[str]
    ) -> None:
        """Raises OSError if the cluster uses TLS, and the files for that are missing."""
        addresses = [settings.address_of(each) for each in parse_endpoints(settings.endpoints)]
        self._destination = destination
        self._settings = settings
        self._eskerctl = eskerctl
        self._hosts = [address.host for address in addresses]
        self._is_tls = any(address.is_tls for address in addresses)
        if self._is_tls:
            self._context()

    def run(self, listener: socket.socket) -> None:
        asyncio.run(self._serve(listener))

    async def _serve(self, listener: socket.socket) -> None:
        application = web.Application()
        application.router.add_get("/snapshot", self._handle, allow_head=False)
        runner = web.AppRunner(application, access_log=None, handler_cancellation=True)
        await runner.setup()
        context = None
        if self._is_tls:
            context = self._context()
            # Read the files for each connection, because certificates get renewed.
            context.sni_callback = lambda tls, *_: setattr(tls, "context", self._context())
        await web.SockSite(runner, listener, ssl_context=context).start()
        await asyncio.Event().wait()

    def _context(self) -> ssl.SSLContext:
        settings = self._settings
        if not (settings.cacert and settings.cert):
            raise OSError("with TLS, it needs --cacert, --cert and --key")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        configure_trust(context, settings.cacert)
        context.load_cert_chain(settings.cert, settings.key)
        context.verify_mode = ssl.CERT_REQUIRED
        return context

    async def _is_member(self, request: web.Request) -> bool:
        if self._is_tls:
            transport = request.transport
            return transport is not None and is_valid_for(certificate_of(transport), self._hosts)
        for host in self._hosts:
            with suppress(socket.gaierror):  # That member is down.
                found = await asyncio.get_running_loop().getaddrinfo(host, None)
                if (request.remote or "").removeprefix("::ffff:") in {row[4][0] for row in found}:
                    return True
        return False

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        if not await self._is_member(request):
            log.warning("rejected a request for a snapshot from %s", request.remote)
            raise web.HTTPForbidden(text="the backup serves only the members in its --endpoints")
        options = [f"--{n}={request.query[n]}" for n in ("to", "generation") if n in request.query]
        if request.query.get("old-auth") == "true":
            options.append("--old-auth")
        with scratch_directory() as directory:
            path = os.path.join(directory, "snapshot.db")
            await self._restore(path, options)
            response = web.StreamResponse()
            await response.prepare(request)
            with await asyncio.to_thread(open, path, "rb") as file:
                while chunk := file.read(_CHUNK_BYTES):
                    await response.write(chunk)
            return response

    async def _restore(self, path: str, options: Sequence[str]) -> None:
        """Run the command that an operator would, so that its rules and its advice apply."""
        # The member bumps the revision itself.
        arguments = ["backup", "restore", self._destination.url, path, "--bump-revision=0"]
        arguments += ["--plain", *self._destination.keys.option, *options]
        done = await run_child([*self._eskerctl, *arguments])
        if done.status:
            log.error("cannot serve a snapshot: %s", done.reason)
            raise web.HTTPConflict(text=done.stderr or done.reason)
        log.info("serving a snapshot: %s", done.stdout.decode().partition(" to /")[0])
        if done.stderr:
            log.warning(done.stderr)
