"""Builds the sdist and the wheel as for a release, and tries them in an empty environment.

These tests are skipped if pip cannot download packages.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from tests.docs.pages import steps
from tests.tidy.source import PACKAGES, ROOT

# In one worker, so that the wheel is compiled once.
pytestmark = [pytest.mark.timeout(900), pytest.mark.xdist_group("archives")]

EXAMPLE = ROOT / "examples/registry"


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command that must succeed, and return its output."""
    command = "env", "-u", "PYTHONPATH", *command
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def copy_source(target: Path) -> None:
    """Copy the files that the package is built from."""
    target.mkdir()
    for name in (
        "pyproject.toml",
        "setup.py",
        "MANIFEST.in",
        "constraints.txt",
        "README.md",
        "LICENSE",
    ):
        shutil.copy(ROOT / name, target)
    for name in (*PACKAGES, "build-backend"):
        ignore = shutil.ignore_patterns("__pycache__", "*.so")
        shutil.copytree(ROOT / name, target / name, symlinks=True, ignore=ignore)


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with the sdist and the wheel built from it. `.ci/compiled` has built them."""
    if built := os.environ.get("ESKER_DIST"):
        return Path(built)
    folder = tmp_path_factory.mktemp("package")
    source = folder / "source"
    copy_source(source)
    probe = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "setuptools"]
    if subprocess.run(probe, cwd=folder, capture_output=True, check=False).returncode:
        pytest.skip("there is no package index")
    run(sys.executable, "-m", "build", "--outdir", folder / "dist", cwd=source)
    return folder / "dist"


def test_archives_are_fit_for_a_package_index(archives: Path) -> None:
    found = sorted(archives.iterdir())
    assert [path.suffix for path in found] == [".whl", ".gz"]
    run(sys.executable, "-m", "twine", "check", "--strict", *found, cwd=archives)


def test_wheel_has_all_files_below_one_name(archives: Path) -> None:
    (wheel,) = archives.glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        names = {name for name in packed.namelist() if ".dist-info/" not in name}
    folders = {"esker" if name == "esker" else f"esker/{name}": ROOT / name for name in PACKAGES}
    expected = {
        f"{name}/{path.relative_to(folder)}"
        for name, folder in folders.items()
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    modules = (ROOT / "build-backend/compiled-modules.txt").read_text().splitlines()[1:]
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    expected |= {
        f"esker/{name.removesuffix('.py')}{suffix}" for name in (*modules, "_compiled__mypyc")
    }
    assert names == expected


@pytest.mark.usefixtures("archives")  # Without a package index, it skips the test.
def test_without_a_compiler_only_a_release_fails(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    build = "CC=/no/such/compiler", sys.executable, "-m", "build", "--wheel"
    with pytest.raises(AssertionError, match="ESKER_COMPILE=1 needs a C compiler"):
        run("env", "ESKER_COMPILE=1", *build, cwd=source)
    run("env", *build, cwd=source)
    (wheel,) = source.rglob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")


@pytest.mark.usefixtures("archives")  # Without a package index, it skips the test.
def test_a_warning_of_mypyc_fails_the_build(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    with (source / "mvcc/steps.py").open("a") as file:
        file.write("LAZY = (number for number in range(9))\n")
    with pytest.raises(AssertionError, match="Treating generator comprehension as list"):
        run(sys.executable, "-m", "build", "--wheel", cwd=source)


@pytest.mark.usefixtures("archives")  # Without a package index, it skips the test.
def test_a_checkout_without_symlinks_does_not_build(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    link = source / "esker/node"
    link.unlink()
    link.write_text("../node")  # What git writes where it cannot create a link.
    with pytest.raises(AssertionError, match="esker/node must be a symlink"):
        run(sys.executable, "-m", "build", "--wheel", cwd=source)
    assert not list(source.rglob("*.whl"))


@pytest.mark.usefixtures("archives")  # Without a package index, it skips the test.
def test_type_checkers_see_an_editable_install(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    run(sys.executable, "-m", "venv", "--without-pip", "environment", cwd=tmp_path)
    python = tmp_path / "environment/bin/python"
    pip = sys.executable, "-m", "pip", "--python", python
    run(*pip, "install", "--no-deps", "--editable", source, cwd=tmp_path)
    program = "from esker.node.api.version import VERSION; reveal_type(VERSION)"
    mypy = sys.executable, "-m", "mypy", "--python-executable", python
    assert 'str"' in run(*mypy, "--command", program, cwd=tmp_path)
    with pytest.raises(AssertionError, match="No module named 'node'"):
        run(python, "-c", "import node", cwd=tmp_path)


def test_example_project_works_in_an_environment_of_its_own(archives: Path, tmp_path: Path) -> None:
    """Also shows that the installed package is complete: the example starts members with it."""
    (wheel,) = archives.glob("*.whl")
    project = tmp_path / "project"
    shutil.copytree(EXAMPLE, project, ignore=shutil.ignore_patterns("__pycache__"))
    requirements = project / "requirements.txt"
    requirements.write_text(requirements.read_text().replace("../..", str(wheel)))
    run(sys.executable, "-m", "venv", "environment", cwd=tmp_path)
    programs = tmp_path / "environment/bin"
    run(programs / "pip", "install", "--quiet", "-r", requirements, cwd=tmp_path)
    run(programs / "pip", "check", cwd=tmp_path)
    assert "Build: compiled" in run(programs / "esker", "--version", cwd=tmp_path)
    output = run(programs / "pytest", "-q", "-p", "no:cacheprovider", cwd=project)
    assert "5 passed" in output


@pytest.mark.usefixtures("archives")  # Without a package index, it skips the test.
def test_commands_of_the_tutorial_install_esker(tmp_path: Path) -> None:
    (install,) = steps(ROOT / "docs/tutorial.md", test="tests/package/test_install.py")
    copy_source(tmp_path / "esker")
    script = f"export ESKER_COMPILE=0\n{install.text}\nesker --version"  # To save minutes.
    assert "esker Version" in run("sh", "-ec", script, cwd=tmp_path / "esker")
