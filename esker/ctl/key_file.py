"""The flag `--key-file` of the commands that read or write backups and snapshots."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import threading
from difflib import get_close_matches
from functools import partial

import click

from esker.ctl.options import BAD_ARGUMENTS, IO_ERROR, fail
from esker.encryption import NO_KEYS, VARIABLE, EncryptionError, Keys, read_keys
from esker.snapshots.files import decrypted


def _read(ctx: click.Context, _param: click.Parameter, path: str | None) -> Keys:
    path = os.environ.get(VARIABLE) if path is None else path
    if ctx.resilient_parsing:
        return NO_KEYS
    if path is None:
        ours = [name for name in os.environ if name.startswith("ESKER")]
        for name in get_close_matches(VARIABLE, ours, cutoff=0.9):
            fail(f"{name} is not a setting. Rename it to {VARIABLE}, or unset it", BAD_ARGUMENTS)
        return NO_KEYS
    try:
        keys = read_keys(path)
    except EncryptionError as error:
        fail(str(error), BAD_ARGUMENTS)
    if directory := os.environ.get("TMPDIR"):
        # If that is full or not mounted, Python would put decrypted data in /tmp instead.
        ctx.call_on_close(partial(setattr, tempfile, "tempdir", tempfile.tempdir))
        tempfile.tempdir = os.path.abspath(directory)
    if threading.current_thread() is threading.main_thread():
        # Unwind, so that no decrypted copy is left behind in TMPDIR.
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, lambda got, _: sys.exit(128 + got))
                ctx.call_on_close(partial(signal.signal, number, signal.SIG_DFL))
    return keys


KEY_FILE = click.option(
    "--key-file",
    "keys",
    metavar="FILE",
    callback=_read,
    help=f"age key of the files; a public one only encrypts; or set {VARIABLE}",
)

PLAIN = click.option("--plain", is_flag=True, help="do not encrypt the new file, despite a key")


def in_the_clear(path: str, keys: Keys) -> str:
    """Return `path` or, if it is encrypted, a decrypted copy that lasts until the command ends."""
    try:
        return click.get_current_context().with_resource(decrypted(path, keys))
    except OSError as error:
        fail(f"cannot read {path}, or decrypt it to TMPDIR: {error.strerror}", IO_ERROR)
