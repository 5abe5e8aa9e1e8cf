"""Run a benchmark: python3 benchmarks/run.py BENCHMARK [--help].

Each starts its own Redis and workers, and needs Linux and a machine that does nothing else.
"""

from __future__ import annotations

import argparse
import sys
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path[:1] = [str(ROOT), str(ROOT / "example_project")]

from tools import environment  # noqa: E402

#: The modules of the benchmarks. They can be imported only after their requirements are installed.
BENCHMARKS = (
    "connections",
    "cost",
    "distance",
    "fairness",
    "flood",
    "idle",
    "memory",
    "scale",
    "small_plan",
    "soak",
)


def main() -> None:
    """Install what the benchmarks need, and run one."""
    environment.activate(group="benchmarks")
    from benchmarks.workers import exit_on_sigterm

    exit_on_sigterm()
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)
    for name in BENCHMARKS:
        module = import_module(f"benchmarks.{name}")
        command = commands.add_parser(
            name.replace("_", "-"),
            help=module.__doc__.splitlines()[0],
            description=module.__doc__,
            formatter_class=argparse.RawTextHelpFormatter,
        )
        command.add_argument("names", nargs="*", metavar="NAME", help=", ".join(module.NAMES))
        command.add_argument("--write", action="store_true", help="update docs/performance.md")
        command.set_defaults(module=module)
        module.add_arguments(command)
    args = parser.parse_args()
    if unknown := set(args.names) - set(args.module.NAMES):
        parser.error(f"unknown name: {', '.join(sorted(unknown))}")
    if args.write and len(sys.argv) > 3:
        parser.error("--write takes no other arguments, because the page describes the defaults")
    args.module.run(args)


if __name__ == "__main__":
    main()
