"""The project's own files, parsed once for all rules."""

from __future__ import annotations

import ast
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("raft", "mvcc", "node", "esker")
IN_ONE_PROCESS = pytest.mark.xdist_group("tidy")
"""The mark of the tests that share the parsed files."""


@dataclass(frozen=True)
class Module:
    name: str
    path: Path

    @cached_property
    def text(self) -> str:
        return (ROOT / self.path).read_text()

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All nodes of the syntax tree. Parsing is slow, so rules look at `text` first."""
        return list(ast.walk(ast.parse(self.text, str(self.path))))


@cache
def files() -> list[Path]:
    """Every file that is or would be committed, relative to the root."""
    listed = subprocess.run(
        ["git", "ls-files", "-co", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    if listed.returncode == 0:
        return [Path(name) for name in listed.stdout.splitlines() if (ROOT / name).is_file()]
    # A source tree without git: everything but hidden and built things.
    found = (path.relative_to(ROOT) for path in ROOT.rglob("*") if path.is_file())
    return [path for path in found if not any(part[0] in "._" for part in path.parts[:-1])]


@cache
def module(path: Path) -> Module:
    """The module in the file `path`, which is relative to the root."""
    parts = path.with_suffix("").parts
    name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
    return Module(short(name), path)


@cache
def modules(*roots: str) -> list[Module]:
    """The Python modules below `roots`."""
    return [module(path) for path in files() if path.suffix == ".py" and path.parts[0] in roots]


def all_modules() -> list[Module]:
    """The modules of the source and of the tests."""
    return modules(*PACKAGES, "examples", "tests")


def below(name: str, prefix: str) -> bool:
    return name == prefix or name.startswith(prefix + ".")


def short(name: str) -> str:
    """Return a module name as the tree spells it: `esker.mvcc.kv` becomes `mvcc.kv`."""
    return name.removeprefix("esker.")


def imports(module: Module) -> Iterator[tuple[str, int]]:
    """Yield (module, line) for every import, including local and type-checking-only ones."""
    for node in module.nodes:
        if isinstance(node, ast.Import):
            yield from ((short(alias.name), node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = short(node.module or "")
            for alias in node.names:
                inner = short(f"{base}.{alias.name}")
                yield (inner if inner in names() else base), node.lineno


@cache
def names() -> frozenset[str]:
    return frozenset(module.name for module in modules(*PACKAGES, "tests"))
