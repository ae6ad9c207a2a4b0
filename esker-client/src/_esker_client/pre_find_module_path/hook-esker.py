"""Leads PyInstaller past `esker.py`, to the package that it loads."""

from pathlib import Path
from typing import Any

import esker


def pre_find_module_path(api: Any) -> None:
    api.search_dirs = [str(Path(esker.__file__).parents[1])]
