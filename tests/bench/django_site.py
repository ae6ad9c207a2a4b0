"""The settings and the task of the benchmark's Django project. As a program, it enqueues tasks."""

import json
import os
import sys
import time

SECRET_KEY, USE_TZ = "benchmark", True
globals().update(json.loads(os.environ["SETTINGS"]))

if __name__ == "__main__":
    import django

    django.setup()
    from tests.bench.django_tasks import enqueue

    enqueue()
    started = time.perf_counter()
    for _ in range(int(sys.argv[1]) - 1):
        enqueue()
    print(time.perf_counter() - started)
