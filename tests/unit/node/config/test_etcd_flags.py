"""Every flag of etcd is accepted. The files in `etcd_flags` list the flags of each release of
etcd with their defaults, as `etcd --help` shows them.
"""

from __future__ import annotations

import re
import subprocess
from itertools import chain
from pathlib import Path

import pytest

from esker.node.config.etcd_flags import UNUSED
from esker.node.config.load import load
from esker.node.config.settings import READERS
from esker.node.config.usage import page, usage
from tests.cluster.etcd_programs import REFERENCE, needs_reference, reference_output
from tests.tidy.source import ROOT

LISTS = Path(__file__).with_name("etcd_flags")
VERSIONS = sorted(LISTS.iterdir())


@pytest.mark.parametrize("path", VERSIONS, ids=lambda path: path.stem)
def test_the_defaults_of_etcd_are_accepted_in_every_form(path: Path) -> None:
    flags = path.read_text().splitlines()
    pairs = [flag.removeprefix("--").split("=", 1) for flag in flags]
    environment = {"ETCD_" + name.upper().replace("-", "_"): text for name, text in pairs}
    spaced = [(f"--{name}", text) for name, text in pairs if text not in ("", "true", "false")]
    for config in (load(flags, {}), load([], environment), load(list(chain(*spaced)), {})):
        assert config.client_urls == ("http://localhost:2379",)
        assert not any("unknown" in note for note in config.notes)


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
    named = [note.split()[0] for note in config.notes]
    assert named == ["--enable-v2", "--max-wals", "ETCD_ENABLE_PPROF"]
    assert all(re.search(r"no effect: \w", note) for note in config.notes)


def test_discovery_is_ignored_once_there_is_data(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    config = load([f"--data-dir={tmp_path}", "--discovery=https://discovery.example/x"], {})
    assert config.notes[0].startswith("--discovery has no effect: ")


def test_help_lists_every_flag() -> None:
    words = usage().replace(",", " ").split()
    assert [name for name in READERS if f"--{name}" not in words] == []
    assert [name for name in UNUSED if name not in words] == []
    assert "object at" not in usage() and "MISSING" not in usage()


def test_settings_page_is_up_to_date() -> None:
    """After changing a flag, run `python -m esker.node.config.usage >docs/settings.md`."""
    assert (ROOT / "docs/settings.md").read_text() == page() + "\n"
