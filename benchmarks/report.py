"""Measure job lengths, network delay and large installations for docs/performance.md, and rewrite that part of it.

    python3 benchmarks/report.py [--rounds 3] [PART ...]

``cost.py`` writes the tables on cost. The parts here take about ten minutes, and need a machine that does nothing else.
The figures are kept in results.json, so that naming some parts repeats only those, and ``--draw`` none.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("benchmarks")

from matplotlib import rcParams  # noqa: E402
from matplotlib.figure import Figure  # noqa: E402

from benchmarks import scale, speed  # noqa: E402
from benchmarks.tables import PAGE, describe_machine, format_table, write_sections  # noqa: E402

RESULTS = HERE / "results.json"
PICTURES = PAGE.parent / "pictures"
SLOTS = 4
#: The label and the colour of each library.
LIBRARIES = {
    "celery": ("stock Celery", "#9aa0a6"),
    "strategies": ("celery-strategies", "#2f6fde"),
    "huey": ("Huey", "#e8a33d"),
    "dramatiq": ("Dramatiq", "#5aa469"),
}
JOB_LENGTHS_MS = (1, 10, 100)

Results = dict[str, Any]


def compare(count: int, rounds: int, *, ms: float = 0, delay_ms: float = 0) -> Results:
    """Return the jobs a second of each library, with processes and production settings."""
    tools = speed.build_tools(SLOTS, production=True)
    selected = {name: tools[f"{name} prefork"] for name in LIBRARIES}
    medians = speed.compare(selected, count, ms / 1000, rounds, delay_ms)
    return {name: each.jobs_per_second for name, each in medians.items()}


def measure_lengths(rounds: int) -> Results:
    """Run jobs of each length with production settings, for about two seconds."""
    return {str(ms): compare(min(1000, 8000 // ms), rounds, ms=ms) for ms in JOB_LENGTHS_MS}


def measure_delay(rounds: int) -> Results:
    """Run jobs that do nothing, with and without a delay of the network."""
    return {
        "same machine": compare(2500, rounds),
        "1 ms more for each round trip": compare(800, rounds, delay_ms=1),
    }


#: Each is called with the number of rounds.
PARTS: dict[str, Callable[[int], Results]] = {
    "lengths": measure_lengths,
    "delay": measure_delay,
    **{name: lambda _, measure=measure: measure() for name, measure in scale.MEASUREMENTS.items()},
}


def draw_bars(name: str, unit: str, panels: dict[str, dict[str, float]]) -> None:
    """Save a plot with a panel for each title, and in each a bar for each library."""
    figure = Figure(figsize=(3.4 * len(panels), 2.1), layout="constrained")
    axes = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)[0]
    for panel, (title, values) in zip(axes, panels.items(), strict=True):
        labels, colors = zip(*(LIBRARIES[library] for library in values), strict=True)
        panel.bar_label(
            panel.barh(labels, list(values.values()), color=colors), fmt="{:,.0f}", padding=3
        )
        panel.set(title=title, xlabel=unit)
        panel.margins(x=0.2)
        panel.spines[["top", "right"]].set_visible(False)
    axes[0].invert_yaxis()
    figure.savefig(PICTURES / f"{name}.svg", metadata={"Date": None})


def draw_plots(results: Results) -> None:
    """Save all plots."""
    rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "report", "axes.titlesize": 11})
    busy = {
        f"jobs of {ms} ms": {name: rate * int(ms) / 10 / SLOTS for name, rate in each.items()}
        for ms, each in results["lengths"].items()
    }
    draw_bars("speed-lengths", "% of slot time spent in jobs", busy)
    draw_bars("speed-delay", "jobs a second", results["delay"])


def format_scale(results: Results) -> str:
    """Return the figures of ``scale.py``."""
    rows = [
        (name, label, f"{value:,.1f}")
        for name in scale.MEASUREMENTS
        for label, value in results[name].items()
    ]
    return format_table(("benchmark", "figure", "result"), rows)


def main() -> None:
    """Measure the selected parts, and write the page."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Run the cleanup on SIGTERM too.
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"default: {' '.join(PARTS)}")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--draw", action="store_true", help="measure nothing")
    args = parser.parse_args()
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for part in () if args.draw else args.parts or PARTS:
        results.update({part: PARTS[part](args.rounds), "machine": describe_machine()})
        rounded = json.loads(json.dumps(results), parse_float=lambda text: round(float(text), 2))
        RESULTS.write_text(json.dumps(rounded, indent=1, ensure_ascii=False) + "\n")
        print(f"{part}: {json.dumps(rounded[part], ensure_ascii=False)}", flush=True)
    if missing := PARTS.keys() - results.keys():
        sys.exit(f"The page also needs: {' '.join(sorted(missing))}")
    draw_plots(results)
    write_sections({"machine": results["machine"], "scale": format_scale(results)})


if __name__ == "__main__":
    main()
