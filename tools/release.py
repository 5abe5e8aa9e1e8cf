"""Build a release into ``dist``: ``tox -e release -- https://github.com/OWNER/celery-strategies``.

The README's links are rewritten to point to that repository, so that they work on the package index. Building and
testing are left to tox. Nothing is uploaded; the script prints the commands that publish the release.
"""

from __future__ import annotations

import os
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
    pattern = rf"(?ms)^## {re.escape(version)} \([^)]+\)\n(.+?)(?=^## |\Z)"
    section = re.search(pattern, (ROOT / "CHANGELOG.md").read_text())
    if section is None:
        sys.exit(f"CHANGELOG.md has no section '## {version} (DATE)'")
    return section[1].strip()


def make_links_absolute(text: str, repository: str, version: str) -> str:
    """Point the relative links and images of Markdown *text* to the tag of *version* in *repository*."""
    text = text.replace("git+ADDRESS", f"git+{repository}")
    text = re.sub(r"(!\[[^]]*\]\()(?!\w+:|#)", rf"\g<1>{repository}/raw/v{version}/", text)
    return re.sub(r"((?<!!)\[[^]]*\]\()(?!\w+:|#)", rf"\g<1>{repository}/blob/v{version}/", text)


def main(repository: str) -> None:
    """Build the committed tree, then follow the tutorial with the wheel on every Python."""
    version = runpy.run_path(str(ROOT / "celery_strategies" / "version.py"))["__version__"]
    notes = read_release_notes(version)
    if subprocess.check_output(["git", "status", "--porcelain"], cwd=ROOT):
        sys.exit("There are uncommitted changes. A release is built from the last commit")

    with TemporaryDirectory() as clone:
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        readme, setup = Path(clone, "README.md"), Path(clone, "setup.cfg")
        readme.write_text(make_links_absolute(readme.read_text(), repository, version))
        setup.write_text(setup.read_text().replace("[metadata]", f"[metadata]\nurl = {repository}"))
        subprocess.run([*TOX, "-e", "build"], cwd=clone, check=True)
        shutil.rmtree(DIST, ignore_errors=True)
        shutil.copytree(Path(clone, "dist"), DIST)

    tutorial = [*TOX, "-f", "celery57", "--", "tests/docs/test_pages.py", "-k", "tutorial.md"]
    env = {**os.environ, "WHEEL": str(next(DIST.glob("*.whl")))}
    subprocess.run(tutorial, cwd=ROOT, env=env, check=True)

    (DIST / "notes.md").write_text(f"celery-strategies {version}\n\n{notes}\n")
    if "not on PyPI yet" in (ROOT / "README.md").read_text():
        print("The README contains 'not on PyPI yet'. Change that and rebuild before uploading.")
    print(f"""To publish the release:
  git tag -a v{version} --cleanup=verbatim -F dist/notes.md && git push origin v{version}
  twine upload dist/*.whl dist/*.tar.gz
  REPOSITORY={repository} tox -e docs -- gh-deploy""")


if __name__ == "__main__":
    if len(sys.argv) != 2 or "://" not in sys.argv[1]:
        sys.exit(__doc__)
    main(sys.argv[1].rstrip("/"))
