"""Tells the user when the installed distributions of esker do not fit the program, or each other.

`esker-client` is a subset of the files of `esker`, under the same paths. Installers let one
overwrite the other without a word, and compiled modules hide newer source files.
"""

from __future__ import annotations

import sys
from pathlib import Path


def check_installation(package: Path) -> None:
    """Raise ImportError if the folder `package` holds a mixture of two versions."""
    clients = list(package.parent.glob("esker_client-*.dist-info/RECORD"))
    for client in clients:
        for full in package.parent.glob("esker-*.dist-info/RECORD"):
            # Compare hashes, because two commits can have the same version number.
            if not _sources(client) <= _sources(full):
                raise ImportError(
                    f"{full.parent.stem} and {client.parent.stem} come from different source code"
                    f" and have overwritten each other in {package}. Run `pip uninstall esker"
                    " esker-client`, and then install only one of them (esker includes the"
                    " client), or both from the same release or commit."
                )
    if clients and not (package / "__main__.py").exists():
        sys.meta_path.append(_ServerModules)


def _sources(record: Path) -> set[bytes]:
    """Return the lines `path,hash,size` of a distribution's Python files."""
    return {line for line in record.read_bytes().splitlines() if b".py," in line}


class _ServerModules:
    """The last finder that Python asks, so it sees only the modules that are missing."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        if name.startswith("esker.") and not name.startswith("esker.client."):
            # With `name=`, `from esker import testing` would replace this message with its own.
            raise ModuleNotFoundError(
                f"esker-client has no module {name!r}. The server, esker.serve, esker.testing and"
                " eskerctl need the full package, esker."
            )
