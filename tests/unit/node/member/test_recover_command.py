"""How `esker recover` downloads a snapshot. cluster/node/identity/test_identity.py runs it all."""

from __future__ import annotations

from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from esker.node.config.load import load
from esker.node.files.restore import RestoreError
from esker.node.member import recover_command


@pytest.mark.parametrize("refusals", [2, 1000])
async def test_a_new_pod_waits_until_the_backup_knows_its_address(
    refusals: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recover_command, "DNS_PAUSES", [0] * 3)
    statuses = iter([403] * refusals)

    async def respond(_: web.Request) -> web.Response:
        status = next(statuses, 200)
        return web.Response(status=status, text="rows" if status == 200 else "only members")

    application, path = web.Application(), tmp_path / "staged/snapshot.db"
    application.router.add_get("/", respond)
    async with TestServer(application) as server:
        download = recover_command.download(load([], {}), str(server.make_url("/")), str(path))
        if refusals == 2:
            await download
            assert path.read_text() == "rows"
        else:
            with pytest.raises(RestoreError, match="only members"):
                await download
