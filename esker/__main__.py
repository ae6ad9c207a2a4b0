"""The program `esker`: one member of a cluster, or with `local` a whole cluster on this machine."""

import sys


def main() -> None:
    """Run the program with the arguments of its command line."""
    if sys.argv[1:2] == ["local"]:
        from esker.local import main as run_cluster

        sys.exit(run_cluster(sys.argv[2:]))
    from esker.node.__main__ import main as run_member

    run_member()


if __name__ == "__main__":
    main()
