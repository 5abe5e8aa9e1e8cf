"""Make the environment of this repository's commands: ``.venv``, once, and again when what it needs has changed.

It has the package with all that its tests need, and a redis-server if this machine has none. Uses the standard library
only, since it runs before anything is installed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
PYTHON = VENV / "bin" / "python"
#: What can install programs from conda-forge; None if there is nothing of that kind.
CONDA = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)

# Programs find what is installed here, whoever starts them.
os.environ["PATH"] = f"{PYTHON.parent}{os.pathsep}{os.environ['PATH']}"


def make() -> None:
    """Install all that is needed into ``.venv``, unless that was done."""
    if sys.version_info < (3, 10):  # noqa: UP036  # Whoever runs this may have an older one.
        sys.exit(f"Python 3.10 or later is needed; this is {sys.version.split()[0]}")
    server = shutil.which("redis-server") or shutil.which("valkey-server")
    if not (server or CONDA):
        sys.exit("There is no redis-server here. Install one: apt-get install redis-server")

    wanted, done = (ROOT / "pyproject.toml").read_text(), VENV / "made-for.txt"
    # A Python that is gone leaves a link behind that leads nowhere.
    if not PYTHON.exists() or not done.exists() or done.read_text() != wanted:
        print(f"Making the environment {VENV}. This takes a minute.", file=sys.stderr)
        if not PYTHON.exists():
            run(sys.executable, "-m", "venv", "--clear", VENV)
        run(PYTHON, "-m", "pip", "install", "--quiet", "--editable", f"{ROOT}[test,lint,docs]")
        done.write_text(wanted)
    if not shutil.which("redis-server"):
        server = server or str(install(VENV / "redis", "redis-server") / "redis-server")
        (PYTHON.parent / "redis-server").symlink_to(server)


def install(folder: Path, *packages: str) -> Path:
    """Install packages of conda-forge into a folder of their own, and return where their programs are."""
    print(f"Installing {' '.join(packages)} from conda-forge, into {folder}", file=sys.stderr)
    assert CONDA is not None
    channel = ("--override-channels", "--channel", "conda-forge")
    run(CONDA, "create", "--yes", "--quiet", "--prefix", folder, *channel, *packages)
    return folder / "bin"


def run(*command: str | Path) -> None:
    """Run a program, and end this one if it fails."""
    if subprocess.run(command, check=False).returncode:
        sys.exit(f"That failed: {' '.join(map(str, command))}")


def enter() -> None:
    """Run the program that calls this in ``.venv``, if it does not run there already."""
    if Path(sys.prefix) != VENV:
        make()
        sys.stdout.flush()
        os.execv(PYTHON, [PYTHON, *sys.argv])


if __name__ == "__main__":
    make()
