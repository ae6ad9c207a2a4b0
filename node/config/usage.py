"""The help text of `esker`, and the page about all flags. `python -m esker.node.config.usage`
prints this page.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import Field, fields
from itertools import groupby
from textwrap import fill
from typing import Any

from esker.node.config import values as flags
from esker.node.config.etcd_flags import ONLY_ESKER, OTHER_DEFAULTS, UNUSED
from esker.node.config.settings import NodeConfig
from esker.node.runtime.log_rotation import Rotation

_BEGINNING = """\
Usage: esker [flags]            start a member
       esker local [flags]      start three members on this machine, to try esker out
       esker --version

Each flag is shown with its default. A variable can set it, too: ETCD_DATA_DIR for --data-dir.
A duration is a number with a unit: 100ms, 10s, 5m or 1h30m."""

_PAGE = """\
# Settings

<!-- `python -m esker.node.config.usage` prints this page. -->

A member reads each setting from a flag (`--name n1`), from the environment (`ETCD_NAME=n1`), or
from the file that `--config-file` names.

- If the name of the file ends in `.toml`, its keys are the names of the flags. Flags have priority
  over variables, and variables over the file.
- Any other file is the YAML file of etcd. It replaces all flags and variables, as in etcd.

A duration is a number with a unit, such as `100ms`, `10s`, `5m` or `1h30m`. In the YAML file it can
also be a number of nanoseconds, as in etcd. esker also accepts the names of flags that begin with
`experimental-`, and `--feature-gates` for the flags that its gates stand for.

This file raises the quota of a member to 4 GiB:

```toml title="n1.toml"
name = "n1"
quota-backend-bytes = 4294967296
```

```sh
esker --config-file n1.toml
```

In another terminal, ask the member which quota it uses:

```console
$ eskerctl quota
4294967296 bytes (4.3 GB), from --quota-backend-bytes of the member that answered
```

The column "in etcd" says whether etcd 3.4 to 3.6 have the same default, or which one and why. Some
flags exist only in the newer releases.
"""

_HEAD = """\
| flag | default | in etcd | meaning |
| --- | --- | --- | --- |"""

_UNUSED = """\
## Flags of etcd without effect

A member accepts these flags, too, and says in its log why they have no effect. It refuses only
values that other programs would rely on: `--proxy` must be `off`, and a member without data does
not start with `--discovery`, `--discovery-srv`, `--discovery-endpoints` or `--discovery-token`.

| flag | reason |
| --- | --- |"""


def usage() -> str:
    """Return the help text: each flag with its default and its meaning."""
    lines = [_BEGINNING]
    for group, items in _groups():
        lines += ["", f"{group}:"]
        for item in items:
            lines += [f"  --{_name(item)} '{_default(item)}'", f"      {item.metadata['help']}"]
    unused = fill(
        ", ".join(sorted(UNUSED)),
        96,
        initial_indent="  ",
        subsequent_indent="  ",
        break_on_hyphens=False,
    )
    return "\n".join([*lines, "", "Accepted without effect, because etcd has them:", unused])


def page() -> str:
    """Return the page about all flags, in Markdown."""
    lines = [_PAGE]
    for group, items in _groups():
        lines += [f"## {group}", "", _HEAD]
        for item in items:
            name, help_text = _name(item), _escaped(item.metadata["help"])
            default = f"`{_default(item)}`" if _default(item) else ""
            lines += [f"| `--{name}` | {default} | {_in_etcd(name)} | {help_text} |"]
        lines += [""]
    reasons = defaultdict(list)
    for name, flag in UNUSED.items():
        reasons[flag.why].append(f"`--{name}`")
    rows = [f"| {', '.join(names)} | {_escaped(why)} |" for why, names in reasons.items()]
    return "\n".join([*lines, _UNUSED, *rows])


def _groups() -> Iterator[tuple[str, Iterator[Field[Any]]]]:
    settings = [item for item in fields(NodeConfig) if item.metadata]
    return groupby(settings, key=lambda item: item.metadata["group"])


def _name(item: Field[Any]) -> str:
    return item.name.replace("_", "-")


def _in_etcd(name: str) -> str:
    """Return whether etcd has this flag, and with which default."""
    return "no such flag" if name in ONLY_ESKER else OTHER_DEFAULTS.get(name, "the same")


def _default(item: Field[Any]) -> str:
    """Return the default as an operator would write it."""
    default: Any = item.default if item.name != "initial_cluster" else ""
    if item.metadata["read"] is flags.duration_ms:
        return flags.duration_text(default)
    if isinstance(default, Rotation):
        return json.dumps(default._asdict())
    if isinstance(default, tuple):
        return ",".join(default)
    if isinstance(default, bool):
        return str(default).lower()
    return str(default)


def _escaped(text: str) -> str:
    return text.replace("|", "\\|").replace("<", "&lt;").replace("*", "\\*")


if __name__ == "__main__":
    print(page())
