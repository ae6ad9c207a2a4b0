"""The parts of the build that pyproject.toml cannot express; see build-backend/esker_build.py."""

import sys
import tempfile
from pathlib import Path

from esker_build import BuildExtensions, extensions, should_compile
from setuptools import setup

# A checkout without symlinks would build a package without the server.
for name in ("mvcc", "node", "raft"):
    if not Path("esker", name, "__init__.py").is_file():
        raise SystemExit(
            f"esker/{name} must be a symlink to ../{name}. Clone the repository again with"
            " `git clone -c core.symlinks=true`, or install from the sdist."
        )

# A lasting directory would add the compiled modules of earlier builds to the wheel, and Python
# prefers them to newer source files.
Path("build").mkdir(exist_ok=True)
with tempfile.TemporaryDirectory(dir="build") as path:
    directory = f"build/{Path(path).name}"  # setuptools rejects absolute paths.
    is_compiled = "bdist_wheel" in sys.argv and should_compile()
    setup(
        ext_modules=extensions(directory) if is_compiled else [],
        cmdclass={"build_ext": BuildExtensions},
        options={"build": {"build_base": directory}},
    )
