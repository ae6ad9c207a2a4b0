"""Keeps a checkout without symlinks from building a package without the server.

Everything else about the build is in pyproject.toml.
"""

from pathlib import Path

from setuptools import setup

for name in ("mvcc", "node", "raft"):
    if not Path("esker", name, "__init__.py").is_file():
        raise SystemExit(
            f"esker/{name} must be a symlink to ../{name}. Clone the repository again with"
            " `git clone -c core.symlinks=true`, or install from the sdist."
        )

setup()
