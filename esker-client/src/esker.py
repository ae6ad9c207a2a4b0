"""Loads the package `esker` when only esker-client is installed.

Python prefers a package to a module in the same folder, so the full distribution hides this file.
"""

import os
import sys
from importlib.machinery import PathFinder

_OWN_FOLDER = os.path.join(os.path.dirname(__file__), "_esker_client")


class _ServerModules:
    """The last finder that Python asks, so it sees only the modules that are missing."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        if name.startswith("esker.") and not name.startswith(("esker.client.", "esker.protocol.")):
            # With `name=`, `from esker import testing` would replace this message with its own.
            raise ModuleNotFoundError(
                f"esker-client has no module {name!r}. The server, esker.serve, esker.testing and"
                " eskerctl need the full package, esker."
            )


def _load() -> None:
    """The full package comes first, even from later on the path, as in an editable install."""
    for folder in (*(each for each in sys.path if each != _OWN_FOLDER), _OWN_FOLDER):
        spec = PathFinder.find_spec(__name__, [folder])
        if spec and spec.loader and spec.submodule_search_locations:
            if folder == _OWN_FOLDER:
                sys.meta_path.append(_ServerModules)
            # This module becomes the package, because other threads may be waiting for it.
            globals().update(
                __path__=spec.submodule_search_locations, __package__=__name__, __file__=spec.origin
            )
            spec.loader.exec_module(sys.modules[__name__])
            globals().update(__spec__=spec, __loader__=spec.loader)
            return
    raise ImportError(f"{_OWN_FOLDER} is missing. Install esker-client again")


_load()
