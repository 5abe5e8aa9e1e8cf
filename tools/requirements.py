"""Write the requirements in ``setup.cfg``, with those of all extras, to the file that the argument names.

deptry needs this, because it does not read ``setup.cfg``.
"""

from __future__ import annotations

import sys
from configparser import ConfigParser
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

if __name__ == "__main__":
    setup = ConfigParser()
    setup.read(ROOT / "setup.cfg")
    lists = [setup["options"]["install_requires"], *setup["options.extras_require"].values()]
    Path(sys.argv[1]).write_text("\n".join(lists))
