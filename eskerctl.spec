# PyInstaller's recipe for eskerctl as a single executable. `make eskerctl` runs it.

from pathlib import Path

root = Path(SPECPATH)
package_data = [
    (str(file), str(file.parent.relative_to(root)))
    for folder in ("esker/analyzer", "esker/ctl", "esker/objects", "esker/node/web/static")
    for file in (root / folder).rglob("*")
    if file.is_file() and file.suffix not in (".py", ".pyc")
]

# The analyzer's worker process runs the executable again, and `freeze_support` takes it over.
script = Path(workpath) / "eskerctl.py"
script.write_text("""
import multiprocessing
multiprocessing.freeze_support()
from esker.ctl.__main__ import main
main()
""")

analysis = Analysis(
    [str(script)],
    pathex=[str(root)],
    datas=package_data,
    # A command's module is imported by name, when the command is used.
    hiddenimports=[f"esker.ctl.commands.{file.stem}" for file in root.glob("esker/ctl/commands/*.py")],
    # Optional imports of our dependencies, and what only a member needs. Every run unpacks the
    # executable, so its size is start-up time.
    excludes=[
        *("cryptography", "jwt", "uvloop", "grpc", "trio", "requests", "certifi"),
        *("setuptools", "pkg_resources", "cffi", "mypy", "pytest", "hypothesis", "tkinter"),
        *("readline", "curses", "sqlite3"),
        # S3 would add the API descriptions of all AWS services.
        *("boto3", "botocore", "s3transfer"),
    ],
)
EXE(PYZ(analysis.pure), analysis.scripts, analysis.binaries, analysis.datas, name="eskerctl")
