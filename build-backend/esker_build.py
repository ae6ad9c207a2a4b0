"""The build backend: setuptools, plus mypyc for the modules in `compiled-modules.txt`.

Only a wheel is compiled, never an editable install. `ESKER_COMPILE` selects the build:

    unset   compile if this machine can build C extensions, and otherwise stay pure Python
    1       compile, or fail
    pgo     the same, guided by a profile of `training.py`. Releases and the image use this.
    0       stay pure Python

Run as a script, it only checks that mypyc accepts the modules, which needs no C compiler.
"""

from __future__ import annotations

import io
import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from base64 import urlsafe_b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from hashlib import sha256
from pathlib import Path
from typing import Any
from zipfile import ZipFile

from setuptools import Extension, build_meta
from setuptools.build_meta import *  # noqa: F403 - the hooks that need no change
from setuptools.command.build_ext import build_ext

PURE_ADVICE = "To install esker as pure Python, which is slower, set ESKER_COMPILE=0."
JOBS = min(8, os.cpu_count() or 1)
"""Each compiler process takes up to 200 MB, and a container sees all the cores of its host."""
_COUNTING = "-fprofile-generate", "-fprofile-update=prefer-atomic"
_GUIDED = (
    *("-fprofile-use", "-fprofile-correction", "-fprofile-partial-training"),
    *("-Wno-missing-profile", f"-flto={JOBS}"),
)
"""Without partial training, the code that the load has missed would be optimized for size."""


def get_requires_for_build_wheel(config_settings: object = None) -> list[str]:
    """Return mypyc and the packages whose types it reads, at the versions that we test.

    They determine the generated code. The installed package does not depend on these pins.
    """
    if not should_compile():
        return []
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    pins = {_package_name(pin): pin for pin in _read_list(Path("constraints.txt"))}
    return [pins[_package_name(each)] for each in ["mypy", *project["dependencies"]]]


def build_editable(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    """Add a path entry for type checkers, which do not run setuptools' import hook.

    It leads to a folder with only a link to `esker`. The repository itself would also make `node`
    and `tests` importable, in place of a user's own packages.
    """
    name = build_meta.build_editable(wheel_directory, config_settings, metadata_directory)
    folder = Path("build/editable").absolute()
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "esker").unlink(missing_ok=True)
    (folder / "esker").symlink_to("../../esker")
    _add_to_wheel(Path(wheel_directory, name), "esker.pth", os.fsencode(folder) + b"\n")
    return name


def _add_to_wheel(wheel: Path, name: str, content: bytes) -> None:
    with ZipFile(wheel) as packed:
        files = {each: packed.read(each) for each in packed.namelist()}
    record = next(each for each in files if each.endswith(".dist-info/RECORD"))
    digest = urlsafe_b64encode(sha256(content).digest()).rstrip(b"=").decode()
    files[record] += f"{name},sha256={digest},{len(content)}\n".encode()
    with ZipFile(wheel, "w") as packed:
        for each, data in {name: content, **files}.items():
            packed.writestr(each, data)


def should_compile() -> bool:
    """Exits if ESKER_COMPILE is invalid or cannot be met."""
    setting = os.environ.get("ESKER_COMPILE", "")
    if setting not in ("", "0", "1", "pgo"):
        raise SystemExit(f"ESKER_COMPILE must be 0, 1, pgo or unset, not {setting!r}.")
    if setting == "0":
        return False
    problem = _compiler_problem()
    if problem and setting:
        raise SystemExit(
            f"ESKER_COMPILE={setting} needs a C compiler and Python's headers: {problem}\n"
            f"On Debian, install gcc, libc6-dev and python3-dev. {PURE_ADVICE}"
        )
    if problem:
        print(f"Building esker as pure Python, without a C compiler: {problem}", file=sys.stderr)
    return not problem


def _compiler_problem() -> str:
    """Return why a trivial C extension does not build, or an empty string."""
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "probe.c").write_text("#include <Python.h>\n")
        command = [*compiler, "-shared", f"-I{sysconfig.get_path('include')}", "probe.c"]
        try:
            subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True)
        except subprocess.CalledProcessError as error:
            return error.stderr.strip() or str(error)
        except OSError as error:
            return str(error)
    return ""


def extensions(directory: str) -> list[Extension]:
    """Return everything that the compiled build adds. Generated code goes into `directory`."""
    return _translate(_compiled_modules(), directory)


def _compiled_modules() -> list[str]:
    """Return their paths, such as `esker/mvcc/txn.py`."""
    names = _read_list(Path(__file__).with_name("compiled-modules.txt"))
    return [f"esker/{name}" for name in names]


def _translate(paths: list[str], directory: str) -> list[Extension]:
    """Translate modules to C files in `directory`.

    Exits on a warning too, because it means that the compiled code would behave differently.
    """
    from mypyc.build import mypycify

    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    output = io.StringIO()
    try:
        with redirect_stdout(output):
            translated = mypycify(
                [*options, f"--cache-dir={directory}/cache", *paths],
                target_dir=directory,
                group_name="esker._compiled",
                multi_file=True,
                opt_level="2",
                debug_level="0",
            )
    finally:
        print(output.getvalue(), end="", file=sys.stderr)
    if ": warning:" in output.getvalue():
        raise SystemExit(f"mypyc's warnings count as errors. {PURE_ADVICE}")
    for extension in translated:
        extension.include_dirs.append(f"{directory}/esker")  # mypyc misses its own headers.
        # Otherwise calls between modules are indirect, in case another library replaces a symbol.
        extension.extra_compile_args += ["-fvisibility=hidden", "-fno-plt"]
    return translated


class BuildExtensions(build_ext):
    """Compiles the files of one extension in parallel, which setuptools cannot do."""

    def build_extensions(self) -> None:
        compile_serially = self.compiler.compile

        def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(JOBS) as pool:
                return list(pool.map(lambda each: compile_serially([each], **options)[0], sources))

        self.compiler.compile = compile_in_parallel
        self.parallel = JOBS
        try:
            if os.environ.get("ESKER_COMPILE") == "pgo":
                self._build_with(*_COUNTING)
                self._train()
                self._build_with(*_GUIDED)
            else:
                self._build_with()
        except Exception:
            print(PURE_ADVICE, file=sys.stderr)
            raise

    def _build_with(self, *flags: str) -> None:
        usual = [(each, each.extra_compile_args, each.extra_link_args) for each in self.extensions]
        for each, compiling, linking in usual:
            each.extra_compile_args, each.extra_link_args = [*compiling, *flags], [*linking, *flags]
        self.force = True
        super().build_extensions()
        for each, compiling, linking in usual:
            each.extra_compile_args, each.extra_link_args = compiling, linking

    def _train(self) -> None:
        paths = filter(None, [os.path.abspath(self.build_lib), os.environ.get("PYTHONPATH")])
        settings = {"PYTHONPATH": os.pathsep.join(paths), "PYTHONDONTWRITEBYTECODE": "1"}
        script = Path(__file__).with_name("training.py")
        subprocess.run([sys.executable, script], env=os.environ | settings, check=True)


def _read_list(path: Path) -> list[str]:
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]


def _package_name(requirement: str) -> str:
    return re.split(r"[^\w-]", requirement)[0].lower().replace("_", "-")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        extensions(scratch)
