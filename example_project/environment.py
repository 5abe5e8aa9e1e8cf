"""Make the environment of this repository's commands: ``.venv``, once, and again when what it needs has changed.

It has the package, and a redis-server if this machine has none. Uses the standard library only, since it runs before
anything is installed.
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
#: What the tests and the checks need. The example does not wait for it.
TOOLS = "[test]"
#: What can install programs from conda-forge; None if there is nothing of that kind.
CONDA = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)

# Programs find what is installed here, whoever starts them.
os.environ["PATH"] = f"{PYTHON.parent}{os.pathsep}{os.environ['PATH']}"


def make(extras: str = "") -> None:
    """Install the package with its *extras* into ``.venv``, unless that was done."""
    if sys.version_info < (3, 10):  # noqa: UP036  # Whoever runs this may have an older one.
        sys.exit(f"Python 3.10 or later is needed; this is {sys.version.split()[0]}")
    server = shutil.which("redis-server") or shutil.which("valkey-server")
    if not (server or CONDA):
        sys.exit("There is no redis-server here. Install one: apt-get install redis-server")
    # A Python that is gone leaves a link behind that leads nowhere. One without python3-venv leaves no pip.
    if not (PYTHON.exists() and PYTHON.with_name("pip").exists()):
        run(sys.executable, "-m", "venv", "--clear", VENV)
    install_package(VENV, extras)
    if not shutil.which("redis-server"):
        server = server or str(install(VENV / "redis", "redis-server") / "redis-server")
        PYTHON.with_name("redis-server").symlink_to(server)


def install_package(folder: Path, extras: str, *others: str) -> None:
    """Install this package and *others* into the environment in *folder*, unless that was done."""
    wanted = " ".join([(ROOT / "setup.cfg").read_text(), extras, *others])
    done = folder / "made-for.txt"
    if not done.exists() or not done.read_text().startswith(wanted):
        print(f"Installing into {folder}. This may take a minute.", file=sys.stderr)
        pip = (folder / "bin" / "python", "-m", "pip", "--disable-pip-version-check")
        run(*pip, "install", "-qq", "--editable", f"{ROOT}{extras}", *others)
        done.write_text(wanted)


def install(folder: Path, *packages: str) -> Path:
    """Install packages of conda-forge into a folder of their own, once, and return where their programs are."""
    if not (folder / "bin").exists():
        if CONDA is None:
            sys.exit(f"{packages[0]} comes from conda-forge. Install micromamba, mamba or conda")
        print(f"Installing {' '.join(packages)} from conda-forge, into {folder}", file=sys.stderr)
        channel = ("--override-channels", "--channel", "conda-forge")
        run(CONDA, "create", "--yes", "--quiet", "--prefix", folder, *channel, *packages)
    return folder / "bin"


def run(*command: str | Path) -> None:
    """Run a program, and end this one if it fails."""
    if subprocess.run(command, check=False).returncode:
        sys.exit(f"That failed: {' '.join(map(str, command))}")


def enter(extras: str = "") -> None:
    """Run the program that calls this in ``.venv``, with the *extras* of the package."""
    make(extras)
    if Path(sys.prefix) != VENV:
        sys.stdout.flush()
        os.execv(PYTHON, [PYTHON, *sys.argv])


if __name__ == "__main__":
    make(TOOLS)
