"""Compare many programs, and print a small example for each configuration in which one differs."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.compatibility.generated.comparison import compare_seeds
from tests.system.compatibility.generated.programs import (
    CONFIGURATIONS,
    Configuration,
    get_configuration,
)


def main() -> int:
    """Return 1 if a program has a difference that is not accepted."""
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, help="the number of programs")
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.count)
    folder = Path(tempfile.mkdtemp(prefix="comparison-"))

    def compare(config: Configuration) -> int:
        own_seeds = [seed for seed in seeds if get_configuration(seed) == config]
        reports = compare_seeds(folder / str(config), own_seeds) if own_seeds else []
        summary = f"{config}: {len(reports)} of {len(own_seeds)} differ"
        print(*reports, summary, sep="\n\n", flush=True)
        return len(reports)

    # The workers spend much of their time waiting.
    with ThreadPoolExecutor(2 * (os.cpu_count() or 1)) as executor:
        differing = sum(executor.map(compare, CONFIGURATIONS))
    print(f"{differing} of {len(seeds)} programs differ")
    if differing:
        print(f"The workers' logs and journals are in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
