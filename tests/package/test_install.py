"""Builds esker and esker-client as for a release, and tries them in empty environments.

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

from esker.testing import Cluster, free_port
from tests.cluster.certificates import Authority
from tests.docs.pages import steps
from tests.scripts import script
from tests.tidy.source import PACKAGES, ROOT

# In one worker, so that the wheel is compiled once.
pytestmark = [pytest.mark.timeout(900), pytest.mark.xdist_group("archives")]

EXAMPLE = ROOT / "examples/registry"
PIP = sys.executable, "-m", "pip"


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
    for name in (*PACKAGES, "build-backend", "esker-client"):
        ignore = shutil.ignore_patterns("__pycache__", "*.so")
        shutil.copytree(ROOT / name, target / name, symlinks=True, ignore=ignore)


@pytest.fixture(scope="module", autouse=True)
def package_index(tmp_path_factory: pytest.TempPathFactory) -> None:
    probe = [*PIP, "download", "--quiet", "--no-deps", "setuptools"]
    folder = tmp_path_factory.mktemp("probe")
    if subprocess.run(probe, cwd=folder, capture_output=True, check=False).returncode:
        pytest.skip("there is no package index")


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with the sdist and the wheel built from it. `.ci/compiled` has built them."""
    if built := os.environ.get("ESKER_DIST"):
        return Path(built)
    folder = tmp_path_factory.mktemp("package")
    source = folder / "source"
    copy_source(source)
    run(sys.executable, "-m", "build", "--outdir", folder / "dist", cwd=source)
    return folder / "dist"


@pytest.fixture(scope="module")
def client_archives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same for esker-client."""
    folder = tmp_path_factory.mktemp("client")
    run(sys.executable, "-m", "build", "--outdir", folder, "esker-client", cwd=ROOT)
    return folder


def new_environment(folder: Path, *requirements: str | Path) -> Path:
    """Install each of the requirements in turn, and return the environment's Python."""
    run(sys.executable, "-m", "venv", "--without-pip", "environment", cwd=folder)
    python = folder / "environment/bin/python"
    for each in requirements:
        run(*PIP, "--python", python, "install", each, cwd=folder)
    return python


@pytest.mark.parametrize("fixture", ["archives", "client_archives"])
def test_archives_are_fit_for_a_package_index(fixture: str, request: pytest.FixtureRequest) -> None:
    found = sorted(request.getfixturevalue(fixture).iterdir())
    assert [path.suffix for path in found] == [".whl", ".gz"]
    run(sys.executable, "-m", "twine", "check", "--strict", *found, cwd=ROOT)


def test_wheel_has_all_files_below_one_name(archives: Path) -> None:
    (wheel,) = archives.glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        names = {name for name in packed.namelist() if ".dist-info/" not in name}
    folders = {"esker" if name == "esker" else f"esker/{name}": ROOT / name for name in PACKAGES}
    expected = {
        f"{name}/{path.relative_to(folder)}"
        for name, folder in folders.items()
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts and path.suffix != ".md"
    }
    modules = (ROOT / "build-backend/compiled-modules.txt").read_text().splitlines()[1:]
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    expected |= {
        f"esker/{name.removesuffix('.py')}{suffix}" for name in (*modules, "_compiled__mypyc")
    }
    assert names == expected


def test_without_a_compiler_only_a_release_fails(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    build = "CC=/no/such/compiler", sys.executable, "-m", "build", "--wheel"
    with pytest.raises(AssertionError, match="ESKER_COMPILE=1 needs a C compiler"):
        run("env", "ESKER_COMPILE=1", *build, cwd=source)
    run("env", *build, cwd=source)
    (wheel,) = source.rglob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")


def test_a_warning_of_mypyc_fails_the_build(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    with (source / "mvcc/steps.py").open("a") as file:
        file.write("LAZY = (number for number in range(9))\n")
    with pytest.raises(AssertionError, match="Treating generator comprehension as list"):
        run(sys.executable, "-m", "build", "--wheel", cwd=source)


def test_a_checkout_without_symlinks_does_not_build(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    link = source / "esker/node"
    link.unlink()
    link.write_text("../node")  # What git writes where it cannot create a link.
    with pytest.raises(AssertionError, match=r"esker/node.*symlink"):
        run(sys.executable, "-m", "build", "--wheel", cwd=source)
    assert not list(source.rglob("*.whl"))


def test_type_checkers_see_an_editable_install(tmp_path: Path) -> None:
    copy_source(source := tmp_path / "source")
    python = new_environment(tmp_path)
    run(*PIP, "--python", python, "install", "--no-deps", "--editable", source, cwd=tmp_path)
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


def test_commands_of_the_tutorial_install_esker(tmp_path: Path) -> None:
    (install,) = steps(ROOT / "docs/tutorial.md", test="tests/package/test_install.py")
    copy_source(tmp_path / "esker")
    commands = f"export ESKER_COMPILE=0\n{install.text}\nesker --version"  # To save minutes.
    assert "esker Version" in run("sh", "-ec", commands, cwd=tmp_path / "esker")


def client_program() -> None:
    import asyncio
    import importlib
    import pkgutil
    import sys

    import esker
    from esker.client import messages as m
    from esker.client import rpcs

    for module in pkgutil.walk_packages(esker.__path__, "esker."):
        if not module.name.startswith("esker.django"):
            importlib.import_module(module.name)

    url, cacert, cert, key = sys.argv[1:]
    options = {"cacert": cacert, "cert": cert, "key": key, "user": "root", "password": "secret"}
    with esker.connect_blocking(url, **options) as kv:
        kv.call(rpcs.USER_ADD, m.AuthUserAddRequest("root", "secret"))
        kv.call(rpcs.USER_GRANT_ROLE, m.AuthUserGrantRoleRequest("root", "root"))
        kv.call(rpcs.AUTH_ENABLE)
        kv.put("color", "red")

    async def main():
        async with esker.connect(url, **options) as kv, kv.lock("paint"):
            print((await kv.get("color")).value)

    asyncio.run(main())


def use_client(*python: str | Path, cwd: Path) -> None:
    """Run a program that logs in to a member over mutual TLS."""
    authority, url = Authority(cwd / "tls"), f"https://127.0.0.1:{free_port()}"
    cert, key = authority.issue("anyone")
    files = {"cert_file": cert, "key_file": key, "trusted_ca_file": authority.certificate}
    with Cluster(listen_client_urls=url, advertise_client_urls=url, **files):
        output = run(
            *python, "-c", script(client_program), url, authority.certificate, cert, key, cwd=cwd
        )
    assert output == "b'red'\n"


def test_the_client_works_alone(client_archives: Path, tmp_path: Path) -> None:
    (wheel,) = client_archives.glob("*-py3-none-any.whl")
    python = new_environment(tmp_path, wheel)
    assert len(run(*PIP, "--python", python, "freeze", cwd=tmp_path).splitlines()) == 6
    use_client(python, cwd=tmp_path)
    mypy = sys.executable, "-m", "mypy", "--python-executable", python, "--command"
    program = "import esker; reveal_type(esker.connect_blocking().get('color'))"
    assert "KeyValue | None" in run(*mypy, program, cwd=tmp_path)
    for program, advice in {
        "import esker; esker.serve": "need the full package",
        "import esker.testing": "need the full package",
        "from esker import testing": "need the full package",
        "import esker; esker.client.discover('example.com', '')": r"needs .*esker-client\[dns\]",
    }.items():
        with pytest.raises(AssertionError, match=advice):
            run(python, "-c", program, cwd=tmp_path)


def test_the_client_installs_from_git_into_a_folder(tmp_path: Path) -> None:
    """As for AWS Lambda, and from a checkout without symlinks, as on Windows."""
    copy_source(source := tmp_path / "source")
    commit = "git -c user.name=test -c user.email=test@example.com commit --message=test"
    run("sh", "-c", f"git init && git add . && {commit}", cwd=source)
    no_links = "GIT_CONFIG_COUNT=1", "GIT_CONFIG_KEY_0=core.symlinks", "GIT_CONFIG_VALUE_0=false"
    url = f"git+{source.as_uri()}#subdirectory=esker-client"
    run("env", *no_links, *PIP, "install", "--target", "folder", url, cwd=tmp_path)
    use_client("env", "PYTHONPATH=folder", new_environment(tmp_path), cwd=tmp_path)


@pytest.mark.parametrize(
    ("order", "removed"), [(1, "esker-client"), (-1, "esker")], ids=["client last", "client first"]
)
def test_either_distribution_can_be_removed(
    archives: Path, client_archives: Path, tmp_path: Path, order: int, removed: str
) -> None:
    wheels = [*archives.glob("*.whl"), *client_archives.glob("*.whl")]
    python = new_environment(tmp_path, *wheels[::order])
    assert "Build: compiled" in run(python.with_name("esker"), "--version", cwd=tmp_path)
    run(*PIP, "--python", python, "uninstall", "--yes", removed, cwd=tmp_path)
    if removed == "esker":
        use_client(python, cwd=tmp_path)
    else:
        run(python.with_name("esker"), "local", "--demo", cwd=tmp_path)


def test_the_client_does_not_hide_an_editable_install(
    client_archives: Path, tmp_path: Path
) -> None:
    copy_source(source := tmp_path / "source")
    python = new_environment(tmp_path, *client_archives.glob("*.whl"))
    run(*PIP, "--python", python, "install", "--no-deps", "--editable", source, cwd=tmp_path)
    assert str(source) in run(
        python, "-c", "import esker.raft as r; print(r.__file__)", cwd=tmp_path
    )


def test_a_program_with_the_client_can_be_frozen(client_archives: Path, tmp_path: Path) -> None:
    python = new_environment(tmp_path, *client_archives.glob("*.whl"), "pyinstaller")
    (tmp_path / "app.py").write_text("import esker; print(esker.connect().endpoints[0])")
    run(python.with_name("pyinstaller"), "app.py", cwd=tmp_path)
    assert "2379" in run(tmp_path / "dist/app/app", cwd=tmp_path)
