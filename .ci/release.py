"""Build a release, and try it with each Python: `python3 .ci/release.py https://github.com/OWNER/celery-strategies`.

The address is where readers of the package index find the repository: links of the README lead there. Nothing is
uploaded; the last lines say how to publish what has been built. It takes some minutes.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"
TUTORIAL = "tests/docs/test_pages.py::test_a_page_works_as_it_stands[tutorial.md]"


def run(*command: str | Path) -> str:
    """Run a program, and return what it prints. Ends this one if it fails."""
    print("+", *command, flush=True)
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stdout}\nThat failed. Nothing has been released.")
    return done.stdout


def notes(version: str) -> str:
    """Return what the changelog says of a version."""
    text = (ROOT / "CHANGELOG.md").read_text()
    found = re.search(
        rf"^## {re.escape(version)} \(.+\)\n(.+?)(?=^## |\Z)", text, re.MULTILINE | re.DOTALL
    )
    if found is None:
        sys.exit(f"CHANGELOG.md has no part '## {version} (DATE)'")
    return found[1].strip()


def for_the_index(text: str, address: str, version: str) -> str:
    """Return a page whose links work outside of the repository, too."""
    text = text.replace("git+ADDRESS", f"git+{address}")
    text = re.sub(r"(!\[[^]]*\]\()(?!\w+:|#)", rf"\g<1>{address}/raw/v{version}/", text)
    return re.sub(r"((?<!!)\[[^]]*\]\()(?!\w+:|#)", rf"\g<1>{address}/blob/v{version}/", text)


def main(address: str) -> None:
    """Build, check, install and try."""
    version = re.findall(r'"(.+)"', (ROOT / "celery_strategies" / "version.py").read_text())[-1]
    text = notes(version)
    if run("git", "status", "--porcelain"):
        sys.exit("Commit first: a release is what is committed")

    with TemporaryDirectory() as folder:
        tree, tools = Path(folder, "tree"), Path(folder, "tools")
        run("git", "clone", "--quiet", ROOT, tree)
        readme = tree / "README.md"
        readme.write_text(for_the_index(readme.read_text(), address, version))
        with (tree / "pyproject.toml").open("a") as file:
            file.write(f'\n[project.urls]\nRepository = "{address}"\n')

        run(sys.executable, "-m", "venv", tools)
        run(tools / "bin" / "pip", "install", "--quiet", "build", "twine")
        shutil.rmtree(DIST, ignore_errors=True)
        run(tools / "bin" / "python", "-m", "build", "--outdir", DIST, tree)
        built = sorted(DIST.iterdir())
        print(run(tools / "bin" / "twine", "check", "--strict", *built))

        # Jobs of every kind run with what was built, not with what lies in the tree.
        wheel = next(DIST.glob("*.whl"))
        shutil.rmtree(tree / "celery_strategies")
        run(tools / "bin" / "pip", "install", "--quiet", f"{wheel}[test]")
        print(run(tools / "bin" / "pytest", "-q", tree / "tests" / "worker" / "test_jobs.py"))

    # The test of the tutorial installs this file into an empty environment.
    os.environ["WHEEL"] = str(wheel)
    print(run(sys.executable, "tests/versions.py", "--celery", "5.7", TUTORIAL))

    message = DIST / "notes.md"
    message.write_text(f"celery-strategies {version}\n\n{text}\n")
    if "not on PyPI yet" in (ROOT / "README.md").read_text():
        print("The README says 'not on PyPI yet'. To upload, change that, and build again.")
    print(f"""To publish it:
  git tag -a v{version} --cleanup=verbatim -F {message.relative_to(ROOT)} && git push origin v{version}
  twine upload {" ".join(str(file.relative_to(ROOT)) for file in built)}
  REPOSITORY={address} .venv/bin/mkdocs gh-deploy""")


if __name__ == "__main__":
    if len(sys.argv) != 2 or "://" not in sys.argv[1]:
        sys.exit(__doc__)
    main(sys.argv[1].rstrip("/"))
