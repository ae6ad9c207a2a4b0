"""Sentry with its default settings, and a transport that is as slow as a network."""

import json
import os
import time
from pathlib import Path

import sentry_sdk
from sentry_sdk.transport import HttpTransport


class FileTransport(HttpTransport):
    """It keeps the stock queue and thread, and replaces only the request."""

    def _send_envelope(self, envelope):
        time.sleep(0.3)
        if event := envelope.get_event():
            with (Path(os.environ["PROJECT_HOME"]) / "events").open("a") as file:
                file.write(json.dumps(event) + "\n")


sentry_sdk.init(dsn=os.environ["SENTRY"], transport=FileTransport)
