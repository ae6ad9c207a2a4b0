"""Real esker members for your program's tests.

    with Cluster() as cluster, esker.connect_blocking(cluster.endpoints) as kv:
        kv.put("color", "red")

Each member is a child process on free loopback ports, with its data in a temporary directory. It
starts in about a second and exits with your program, even if your program is killed. Under pytest,
use the `esker_member` and `esker_cluster` fixtures (`esker.pytest_plugin`).

The methods block. In an async test, await their counterparts: `await member.aio.restart()`.
"""

from esker.testing.cluster import AsyncCluster, Cluster
from esker.testing.member import AsyncMember, Member, StartFailed
from esker.testing.ports import free_port

__all__ = ["AsyncCluster", "AsyncMember", "Cluster", "Member", "StartFailed", "free_port"]
