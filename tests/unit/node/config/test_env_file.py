"""The settings of a command that runs beside a member."""

from __future__ import annotations

import pytest

from esker.node.config import env_file
from esker.node.config.env_file import load_beside
from esker.node.config.load import ConfigError

SECRET = "s" * 32


@pytest.fixture
def unit_file(tmp_path, monkeypatch) -> str:
    path = tmp_path / "esker.env"
    path.write_text(f"ETCD_NAME=n1\nESKER_SECRET={SECRET}\n")
    monkeypatch.setattr(env_file, "UNIT_FILE", str(path))
    return str(path)


def test_the_file_may_have_the_secret(unit_file) -> None:
    config = load_beside([], "")
    assert (config.name, config.secrets) == ("n1", (SECRET,))


def test_flags_replace_the_file_with_a_note(unit_file) -> None:
    config = load_beside(["--name=n2"], "")
    assert not config.secrets and any(unit_file in note for note in config.notes)


def test_a_refusal_names_the_flags_that_a_yaml_file_replaces(tmp_path) -> None:
    (path := tmp_path / "etcd.yaml").write_text("initial-cluster: n1=http://localhost:2380\n")
    with pytest.raises(ConfigError, match="--name"):
        load_beside([f"--config-file={path}", "--name=n1"], "")


def test_a_missing_directory_is_named(tmp_path) -> None:
    with pytest.raises(ConfigError, match="does not exist"):
        load_beside([f"--data-dir={tmp_path}/typo"], "")


def test_an_embedded_member_needs_its_program(tmp_path) -> None:
    (tmp_path / "serve").mkdir()
    with pytest.raises(ConfigError, match="no program"):
        load_beside([f"--data-dir={tmp_path}"], "")
