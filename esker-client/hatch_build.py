"""Selects the files of esker-client: `PACKAGES`, and every module of esker that they import.

They are installed in a folder of their own, so that they share no path with the full package.
`src/esker.py` leads there.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
ROOT = HERE if (HERE / "PKG-INFO").exists() else HERE.parent
"""An sdist has its own copy of the source."""
PACKAGES = ("client", "django")


def find_source(module: str) -> Path | None:
    """Return the file of one of esker's modules, or None for any other name."""
    package, *names = module.split(".")
    if package != "esker":
        return None
    # Where git creates no symlinks, as on Windows, esker/node is a text file that names ../node.
    is_link = bool(names) and (ROOT / "esker" / names[0]).is_file()
    path = (ROOT if is_link else ROOT / "esker").joinpath(*names)
    # A directory listing tells `Client` from `client` even if the file system ignores case.
    if not path.parent.is_dir() or path.name not in (each.stem for each in path.parent.iterdir()):
        return None
    return path / "__init__.py" if (path / "__init__.py").is_file() else path.with_suffix(".py")


def imports(node: ast.AST) -> Iterator[str]:
    """Yield every dotted name that is imported at run time, also inside functions."""
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.Import():
            yield from (alias.name for alias in node.names)
        case ast.ImportFrom():
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        case ast.If(test=ast.Name(id="TYPE_CHECKING")):
            children = [*node.orelse]
    for child in children:
        yield from imports(child)


def client_sources() -> dict[str, Path]:
    """Map each path in the distribution, such as `esker/protocol/kv.py`, to its source file."""
    files = (path for name in PACKAGES for path in ROOT.glob(f"esker/{name}/**/*.py"))
    own = (path.relative_to(ROOT).with_suffix("") for path in files)
    pending = {".".join(path.parts).removesuffix(".__init__") for path in own}
    seen, sources = {""}, {}
    while pending:
        seen.add(module := pending.pop())
        pending.add(module.rpartition(".")[0])
        if source := find_source(module):
            path = source.relative_to(ROOT).as_posix().removeprefix("esker/")
            sources[f"esker/{path}"] = source
            pending.update(imports(ast.parse(source.read_bytes())))
        pending -= seen
    return sources


def get_build_hook() -> type:
    # Imported here, so that tests can use this module without Hatchling.
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface

    class AddSources(BuildHookInterface):
        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            files = client_sources() | {"esker/py.typed": ROOT / "esker/py.typed"}
            is_wheel = self.target_name == "wheel"
            folder = "_esker_client/" if is_wheel else ""
            for path, source in files.items():
                build_data["force_include"][str(source)] = folder + path
            place = "extra_metadata" if is_wheel else "force_include"
            build_data[place][str(ROOT / "LICENSE")] = "LICENSE"

    return AddSources
