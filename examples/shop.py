"""A web service whose three replicas are their own cluster, with flags, a scheduler and a queue.

    python examples/shop.py a & python examples/shop.py b & python examples/shop.py c &
    curl --retry 9 --retry-connrefused -X PUT localhost:8001/flags/open -d true
    curl -X PUT localhost:8002/orders/17 -d socks
    curl localhost:8003/orders/17
    curl localhost:8003/status

Kill any replica, and the other two carry on. No order that was accepted is lost, or shipped twice.
End them with `kill $(jobs -p)`. Their data stays in ./data/shop-*.

On three machines, give each the same --peers, and the same SHOP_SECRET in its environment.
"""

import argparse
import asyncio
import json
import os
from collections.abc import AsyncIterator

from aiohttp import web

import esker
from esker.client import Client, Job, Lock, Mirror, Queue, op

NAMES = ("a", "b", "c")


async def ship(job: Job) -> None:
    """Every replica takes jobs. If it dies in the middle of one, another takes that after `ttl`."""
    await asyncio.sleep(0.05)  # Call the carrier, with `job.id` as the idempotency key.
    job.on_done(op.put(job.id, b"done: " + job.value))


def routes(kv: Client, flags: Mirror[object], jobs: Queue) -> list[web.RouteDef]:
    async def set_flag(request: web.Request) -> web.Response:
        written = await kv.put(f"flags/{request.match_info['name']}", await request.read())
        await flags.reach(written.revision)
        return web.json_response({"flags": dict(flags), "invalid": list(flags.errors)})

    async def place_order(request: web.Request) -> web.Response:
        if not flags.get("open"):  # This reads local memory.
            raise web.HTTPForbidden(text="the shop is closed\n")
        key, item = f"orders/{request.match_info['id']}", await request.read()
        place = [op.put(key, b"queued: " + item), jobs.put_op(item, id=key)]
        await kv.txn(when=[op.missing(key)], then=place, idempotent=True)  # It is safe to repeat.
        return web.Response(status=202, text="accepted\n")

    async def show_order(request: web.Request) -> web.Response:
        if order := await kv.get(f"orders/{request.match_info['id']}"):
            return web.Response(body=order.value, content_type="text/plain")
        raise web.HTTPNotFound

    async def status(_: web.Request) -> web.Response:
        leader, reports = await kv.leader("scheduler"), await kv.count("report@", prefix=True)
        name = leader and leader.value.decode()
        return web.json_response({"leader": name, "jobs": await jobs.count(), "reports": reports})

    return [
        web.put("/flags/{name}", set_flag),
        web.put("/orders/{id}", place_order),
        web.get("/orders/{id}", show_order),
        web.get("/status", status),
    ]


def application(name: str, addresses: list[str], every: float, level: str) -> web.Application:
    peers, secret = dict(zip(NAMES, addresses, strict=True)), os.environ.get("SHOP_SECRET")
    member = esker.serve(
        f"data/shop-{name}", name=name, peers=peers, secret=secret, log_level=level
    )

    async def lifespan(app: web.Application) -> AsyncIterator[None]:
        async with (
            member,
            member.connect(namespace="shop/", retry_timeout=None) as kv,
            kv.mirror("flags/", decode=json.loads) as flags,  # This needs a quorum.
        ):
            jobs = kv.queue("jobs")

            async def schedule(lock: Lock) -> None:
                async for tick in lock.ticks("report", every=every, missed="all"):
                    await tick.commit(jobs.put_op("report", id=tick.id))

            app.add_routes(routes(kv, flags, jobs))
            async with kv.leading("scheduler", name, schedule, ttl=5):
                worker = asyncio.create_task(jobs.work(ship, concurrency=4, ttl=5))
                yield
                worker.cancel()
                await asyncio.wait([worker])

    app = web.Application()
    app.cleanup_ctx.append(lifespan)
    return app


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("name", choices=NAMES)
    parser.add_argument("--port", type=int, help="for HTTP (8001, 8002 or 8003)")
    parser.add_argument("--host", default="127.0.0.1", help="for HTTP")
    parser.add_argument("--peers", nargs=3, default=[f"127.0.0.1:{8011 + n}" for n in range(3)])
    parser.add_argument("--log-level", default="info", help="the member's")
    parser.add_argument("--every", type=float, default=60, help="seconds between reports (60)")
    given = parser.parse_args()
    app = application(given.name, given.peers, given.every, given.log_level)
    web.run_app(app, host=given.host, port=given.port or 8001 + NAMES.index(given.name))
