import logging
import os
import time

from django.conf import settings
from django.db import connection

FIRST_PID = os.getpid()


class DatabaseHandler(logging.Handler):
    def emit(self, record):
        error = record.exc_info and record.exc_info[0].__name__
        process = "parent" if os.getpid() == FIRST_PID else "child"
        if error and "blocks" in str(record.exc_info[1]):
            time.sleep(600)
        connection.cursor().execute("select 1")
        with (settings.HOME / "notes").open("a") as file:
            file.write(f"logged {record.levelname} {error} {process}\n")
