"""When this program imported esker, by which `esker.serve` tells the newest program."""

import time

AT = time.monotonic()
"""A forked child inherits this, because it runs its parent's old code."""
