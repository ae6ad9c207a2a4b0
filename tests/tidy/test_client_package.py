"""esker-client declares what the client imports. tests/package installs it."""

from __future__ import annotations

import ast
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from itertools import chain

from tests.tidy.source import ROOT

BUILD = runpy.run_path(str(ROOT / "esker-client/hatch_build.py"))
FULL = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
CLIENT = tomllib.loads((ROOT / "esker-client/pyproject.toml").read_text())["project"]
REQUIREMENTS = [*CLIENT["dependencies"], *chain(*CLIENT["optional-dependencies"].values())]
DISTRIBUTIONS = {"dns": "dnspython", "google": "protobuf", "mypy_extensions": "mypy-extensions"}


def test_the_client_imports_exactly_its_dependencies() -> None:
    importers = {
        name.partition(".")[0]: path
        for path, source in BUILD["client_sources"]().items()
        for name in BUILD["imports"](ast.parse(source.read_bytes()))
    }
    outside = importers.keys() - sys.stdlib_module_names - {"esker"}
    needed = {DISTRIBUTIONS.get(name, name): importers[name] for name in outside}
    needed["django-tasks"] = "esker/django/framework.py"  # It is imported by name.
    assert set(needed) == {re.split(r"[^\w-]", each)[0] for each in REQUIREMENTS}, needed


def test_threads_that_import_it_together_all_get_the_package(tmp_path) -> None:
    shutil.copy(ROOT / "esker-client/src/esker.py", tmp_path)
    (package := tmp_path / "_esker_client/esker").mkdir(parents=True)
    (package / "__init__.py").write_text("import time; time.sleep(0.2); connect = 1")
    program = (
        "from concurrent.futures import ThreadPoolExecutor as Pool;"
        "print(sum(Pool(8).map(lambda _: __import__('esker').connect, range(8))))"
    )
    assert subprocess.check_output([sys.executable, "-SEc", program], cwd=tmp_path) == b"8\n"


def test_shared_metadata_is_the_same_as_that_of_the_full_package() -> None:
    for key in ("version", "requires-python", "license"):
        assert CLIENT[key] == FULL[key], key
    assert set(REQUIREMENTS) <= {*FULL["dependencies"], *FULL["optional-dependencies"]["django"]}
