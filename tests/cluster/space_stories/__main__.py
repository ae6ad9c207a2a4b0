"""Records the named stories, or all of them, into `tests/etcd_snapshots`.

    KUBE_APISERVER=/path/to/kube-apiserver python -m tests.cluster.space_stories [NAME ...]

kube-controller-manager must be in the same directory. Most stories take less than a minute. The
healthy ones take minutes, and `healthy-kubernetes-large` takes up to 20.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests import etcd_snapshots
from tests.cluster.space_stories import STORIES
from tests.cluster.space_stories.healthy import HEALTHY
from tests.cluster.space_stories.healthy_held_out import HEALTHY_HELD_OUT
from tests.cluster.space_stories.healthy_jobs import HEALTHY_JOBS
from tests.cluster.space_stories.held_out import HELD_OUT


def main() -> None:
    stories = {
        story.name: story
        for story in STORIES + HELD_OUT + HEALTHY + HEALTHY_HELD_OUT + HEALTHY_JOBS
    }
    names = sys.argv[1:] or list(stories)
    if unknown := set(names) - set(stories):
        sys.exit(f"no story is named {min(unknown)}; choose from {', '.join(stories)}")
    for name in names:
        with tempfile.TemporaryDirectory() as directory:
            database = stories[name].record(Path(directory))
        size = etcd_snapshots.write(name, database)
        print(f"{name}: {len(database):,} bytes, {size:,} compressed", flush=True)


if __name__ == "__main__":
    main()
