"""The program `esker`: one member of a cluster, or with `local` a whole cluster on this machine."""

import os
import signal
import sys


def main() -> None:
    """Run the program with the arguments of its command line."""
    if os.path.basename(sys.argv[0]) == "etcd" and sys.orig_argv[0] != "etcd":
        # It was started through a link, probably by a script that will look for it with
        # `pgrep -f ^etcd`. Under another name, Python needs to be told where it is installed.
        os.environ["PYTHONEXECUTABLE"] = sys.executable
        os.execv(sys.executable, ["etcd", *sys.orig_argv[1:]])
    if sys.argv[1:2] == ["local"]:
        from esker.process.local import main as run_cluster

        sys.exit(run_cluster(sys.argv[2:]))
    if sys.argv[1:2] == ["rehearse"]:
        from esker.rehearsal.command import main as rehearse

        rehearse(sys.argv[2:], "esker rehearse")
    if sys.argv[1:2] != ["recover"]:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # Until the member has its handler.
    from esker.node.__main__ import main as run_member

    run_member()


if __name__ == "__main__":
    main()
