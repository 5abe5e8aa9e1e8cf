"""Build a release into ``dist``: ``tox -e release -- https://github.com/OWNER/celery-strategies v0.1.0``.

The README's links are rewritten to point to that repository, so that they work on the package index. Building and
testing are left to tox. Nothing is uploaded; ``.github/workflows/release.yml`` does that.
"""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"
TOX = (sys.executable, "-m", "tox", "run")


def read_release_notes(version: str) -> str:
    """Return the changelog's section for *version*."""
    pattern = rf"(?ms)^## {re.escape(version)}(?: \([^)]+\))?\n(.+?)(?=^## |\Z)"
    section = re.search(pattern, (ROOT / "CHANGELOG.md").read_text())
    if section is None:
        sys.exit(f"CHANGELOG.md has no section '## {version}'")
    return section[1].strip()


def make_links_absolute(text: str, repository: str, version: str) -> str:
    """Point the relative links and images of Markdown *text* to the tag of *version* in *repository*."""
    text = re.sub(r"(!\[[^]]*\]\()(?!\w+:|#)", rf"\g<1>{repository}/raw/v{version}/", text)
    return re.sub(r"((?<!!)\[[^]]*\]\()(?!\w+:|#)", rf"\g<1>{repository}/blob/v{version}/", text)


def install_by_name(text: str) -> str:
    """Replace the commands that install a clone with those for the package index."""
    return text.replace("path/to/celery-strategies", "celery-strategies")


def main(repository: str, tag: str) -> None:
    """Build the committed tree, and run jobs with the wheel."""
    version = runpy.run_path(str(ROOT / "celery_strategies" / "version.py"))["__version__"]
    if tag != f"v{version}":
        sys.exit(f"The tag is {tag}, but celery_strategies/version.py has {version}")
    notes = read_release_notes(version)
    if subprocess.check_output(["git", "status", "--porcelain"], cwd=ROOT):
        sys.exit("There are uncommitted changes. A release is built from the last commit")

    with TemporaryDirectory() as clone:
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        readme, setup = Path(clone, "README.md"), Path(clone, "setup.cfg")
        readme.write_text(
            make_links_absolute(install_by_name(readme.read_text()), repository, version)
        )
        setup.write_text(setup.read_text().replace("[metadata]", f"[metadata]\nurl = {repository}"))
        subprocess.run([*TOX, "-e", "build"], cwd=clone, check=True)
        shutil.rmtree(DIST, ignore_errors=True)
        shutil.copytree(Path(clone, "dist"), DIST)

    (DIST / "notes.md").write_text(f"{notes}\n")


if __name__ == "__main__":
    if len(sys.argv) != 3 or "://" not in sys.argv[1]:
        sys.exit(__doc__)
    main(sys.argv[1].rstrip("/"), sys.argv[2])
