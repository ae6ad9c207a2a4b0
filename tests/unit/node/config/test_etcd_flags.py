"""Every flag of etcd is accepted. The files in `etcd_flags` list the flags of each release of
etcd with their defaults, as `etcd --help` shows them.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from esker.node.config.etcd_flags import ONLY_ESKER, OTHER_DEFAULTS, UNUSED, canonical
from esker.node.config.load import load
from esker.node.config.settings import READERS
from esker.node.config.usage import page, usage
from tests.cluster.etcd_programs import REFERENCE, needs_reference, reference_output
from tests.tidy.source import ROOT

LISTS = Path(__file__).with_name("etcd_flags")
VERSIONS = sorted(LISTS.iterdir())
FLAGS = sorted({line for path in VERSIONS for line in path.read_text().splitlines()})


@pytest.mark.parametrize("flag", FLAGS)
def test_default_of_etcd_is_accepted(flag: str) -> None:
    name, _, text = flag.removeprefix("--").partition("=")
    load([flag], {})
    load([], {"ETCD_" + name.upper().replace("-", "_"): text})
    if text not in ("", "true", "false"):
        load([f"--{name}", text], {})


@pytest.mark.parametrize("path", VERSIONS, ids=lambda path: path.stem)
def test_all_defaults_together(path: Path) -> None:
    config = load(path.read_text().splitlines(), {})
    assert config.client_urls == ("http://localhost:2379",)
    assert any(note.startswith("--max-wals has no effect: ") for note in config.notes)


def other_defaults(flags: Iterable[str]) -> dict[str, str]:
    """Return the settings whose default in etcd differs in meaning from ours."""
    usual, found = load([], {}), {}
    for flag in flags:
        written, _, text = flag.removeprefix("--").partition("=")
        name = canonical(written, READERS)
        field = name.replace("-", "_")
        if name in READERS and getattr(load([flag], {}), field) != getattr(usual, field):
            found[name] = text.replace("default.etcd", "<name>.etcd")
    return found


def test_page_names_the_other_defaults_of_etcd() -> None:
    named = set()
    for path in VERSIONS:
        for name, text in other_defaults(path.read_text().splitlines()).items():
            assert f"`{text}`" in OTHER_DEFAULTS[name]
            named.add(name)
    assert named == set(OTHER_DEFAULTS)


def test_page_names_the_flags_that_etcd_does_not_have() -> None:
    of_etcd = {canonical(flag[2:].partition("=")[0], READERS) for flag in FLAGS}
    assert set(READERS) - of_etcd == set(ONLY_ESKER)


def flags_in_help() -> str:
    done = subprocess.run([REFERENCE.etcd, "--help"], capture_output=True, text=True, check=True)
    shown = re.findall(r"^  --([\w-]+)(?: '?(.*?)'?)?$", done.stdout + done.stderr, re.MULTILINE)
    assert len(shown) > 70
    same = {"${name}.etcd": "default.etcd", "math.MaxUint32": "4294967295"}
    return "".join(f"--{name}={same.get(text, text)}\n" for name, text in shown)


@pytest.mark.compat
@needs_reference
def test_the_newest_list_agrees_with_the_help_of_etcd() -> None:
    path = LISTS / "3.7.txt"
    assert reference_output(path, flags_in_help) == path.read_text()


def test_ignored_flag_gets_a_warning() -> None:
    config = load(["--enable-v2", "--max-wals", "3"], {"ETCD_ENABLE_PPROF": "true"})
    assert config.notes == (
        "--enable-v2 has no effect: esker has only the v3 API",
        "--max-wals has no effect: obsolete files are deleted automatically",
        "ETCD_ENABLE_PPROF has no effect: there is no profiler",
    )


def test_discovery_is_ignored_once_there_is_data(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    config = load([f"--data-dir={tmp_path}", "--discovery=https://discovery.example/x"], {})
    assert config.notes[0].startswith("--discovery has no effect: ")


def test_client_cert_auth_without_tls_gets_a_warning() -> None:
    (note,) = load(["--client-cert-auth"], {}).notes
    assert note == "--client-cert-auth has no effect: no listen URL uses https://"


def test_help_lists_every_flag() -> None:
    words = usage().replace(",", " ").split()
    assert [name for name in READERS if f"--{name}" not in words] == []
    assert [name for name in UNUSED if name not in words] == []
    assert "object at" not in usage() and "MISSING" not in usage()


def test_settings_page_is_up_to_date() -> None:
    """After changing a flag, run `python -m esker.node.config.usage >docs/settings.md`."""
    assert (ROOT / "docs/settings.md").read_text() == page() + "\n"
