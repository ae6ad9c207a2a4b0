"""Prints JSON: `enqueue TASK ARGUMENT...` the ID, and `reach ID STATUS` the result by then.

`call MODULE.FUNCTION ARGUMENT...` runs a function of this project.
"""

import json
import sys

import django

django.setup()

import shop  # noqa: E402
from django.utils.module_loading import import_string  # noqa: E402

from esker.django.framework import task_backends  # noqa: E402

command, subject, *rest = sys.argv[1:]
if command == "call":
    import_string(subject)(*rest)
elif command == "enqueue":
    print(json.dumps(getattr(shop, subject).enqueue(*rest).id))
else:
    result = shop.reach(task_backends["default"].get_result(subject), *rest)
    errors = [(each.exception_class.__name__, each.traceback) for each in result.errors]
    value = result.return_value if result.status == "SUCCESSFUL" else None
    print(json.dumps({"attempts": result.attempts, "errors": errors, "value": value}))
