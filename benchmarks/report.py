"""Measure everything on docs/performance.md, and rewrite that page's plots and tables.

    python3 benchmarks/report.py [--rounds 3] [PART ...]

All parts take about 17 minutes, and need a machine that does nothing else. The figures are kept in results.json, so
that naming some parts repeats only those, and ``--draw`` none.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import re
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("benchmarks")

import celery  # noqa: E402
from matplotlib import rcParams  # noqa: E402
from matplotlib.figure import Figure  # noqa: E402

from benchmarks import idle, scale, speed  # noqa: E402

RESULTS, PAGE = HERE / "results.json", HERE.parent / "docs" / "performance.md"
PICTURES = PAGE.parent / "pictures"
SLOTS = 4
#: The label and the colour of each library.
LIBRARIES = {
    "celery": ("stock Celery", "#9aa0a6"),
    "strategies": ("celery-strategies", "#2f6fde"),
    "huey": ("Huey", "#e8a33d"),
    "dramatiq": ("Dramatiq", "#5aa469"),
}
POOL_LABELS = {"prefork": "processes", "threads": "threads", "solo": "solo"}
JOB_LENGTHS_MS = (1, 10, 100)
TARGET_RATES = (1000, 5000, 20_000, 100_000)
#: The share of a core up to which the sizing table loads Redis.
REDIS_LOAD = 0.6

Results = dict[str, Any]


def compare(
    names: Iterable[str],
    count: int,
    rounds: int,
    *,
    production: bool,
    ms: float = 0,
    delay_ms: float = 0,
) -> Results:
    """Return the medians of some workers as JSON data."""
    tools = speed.build_tools(SLOTS, production=production)
    selected = {name: tools[name] for name in names}
    medians = speed.compare(selected, count, ms / 1000, rounds, delay_ms)
    return {name: each._asdict() for name, each in medians.items()}


def get_names(*pools: str) -> list[str]:
    """Return the workers of every library that has one of these pools."""
    available = speed.build_tools(SLOTS)
    return [
        name
        for pool in pools
        for library in LIBRARIES
        if (name := f"{library} {pool}") in available
    ]


def measure_lengths(rounds: int) -> Results:
    """Run jobs of each length with production settings, for about two seconds."""
    return {
        str(ms): compare(
            get_names("prefork"), min(1000, 8000 // ms), rounds, production=True, ms=ms
        )
        for ms in JOB_LENGTHS_MS
    }


def measure_wakeup(rounds: int) -> Results:
    """Return the latencies of 50 idle workers of each kind."""
    return {
        name: each._asdict() for name, (each, _) in idle.compare("prefork", 50, rounds, 100).items()
    }


#: Each is called with the number of rounds.
PARTS: dict[str, Callable[[int], Results]] = {
    "bare": partial(compare, [*get_names(*POOL_LABELS), "tenants prefork"], 4000, production=False),
    "production": partial(compare, get_names("prefork", "threads"), 2500, production=True),
    "lengths": measure_lengths,
    "delay": partial(compare, get_names("prefork"), 800, production=True, delay_ms=1),
    "wakeup": measure_wakeup,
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


def select(results: Results, pool: str, field: str = "jobs_per_second") -> dict[str, float]:
    """Return one figure of each library that was measured with a pool."""
    return {
        name: results[f"{name} {pool}"][field] for name in LIBRARIES if f"{name} {pool}" in results
    }


def draw_plots(results: Results) -> None:
    """Save all plots."""
    rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "report", "axes.titlesize": 11})
    speed_unit, production = "jobs a second", results["production"]
    for part, pools in (("bare", POOL_LABELS), ("production", ("prefork", "threads"))):
        panels = {POOL_LABELS[pool]: select(results[part], pool) for pool in pools}
        draw_bars(f"speed-{part}", speed_unit, panels)
    busy = {
        f"jobs of {ms} ms": {
            name: rate * int(ms) / 10 / SLOTS for name, rate in select(each, "prefork").items()
        }
        for ms, each in results["lengths"].items()
    }
    draw_bars("speed-lengths", "% of slot time spent in jobs", busy)
    delays = {"same machine": production, "1 ms more for each round trip": results["delay"]}
    draw_bars(
        "speed-delay",
        speed_unit,
        {title: select(each, "prefork") for title, each in delays.items()},
    )
    memory = {
        POOL_LABELS[pool]: select(production, pool, "memory_mb") for pool in ("prefork", "threads")
    }
    draw_bars("memory", "MB", memory)


def format_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table."""
    return "\n".join(
        f"| {' | '.join(map(str, row))} |" for row in (header, ["---"] * len(header), *rows)
    )


def format_speed(results: Results) -> str:
    """Return the throughput of stock Celery and of this package in every setting."""
    cases = [
        *(
            (f"production, {POOL_LABELS[pool]}", results["production"], pool)
            for pool in ("prefork", "threads")
        ),
        *((f"bare, {label}", results["bare"], pool) for pool, label in POOL_LABELS.items()),
        *(
            (f"production, jobs of {ms} ms", each, "prefork")
            for ms, each in results["lengths"].items()
        ),
        ("production, 1 ms of network delay", results["delay"], "prefork"),
    ]
    rows = []
    for label, each, pool in cases:
        stock, ours = (select(each, pool)[name] for name in ("celery", "strategies"))
        rows.append((label, f"{stock:,.0f}", f"{ours:,.0f}", f"{ours / stock:.2f}"))
    return format_table(("jobs a second", "stock Celery", "celery-strategies", "ratio"), rows)


def format_scale(results: Results) -> str:
    """Return the figures of ``scale.py`` and ``idle.py``."""
    rows = [
        (name, label, f"{value:,.1f}")
        for name in scale.MEASUREMENTS
        for label, value in results[name].items()
    ]
    for library, each in results["wakeup"].items():
        rows.append(
            (
                "wakeup",
                f"p50 with 50 idle workers, {LIBRARIES[library][0]}, ms",
                f"{each['p50_ms']:.1f}",
            )
        )
    return format_table(("benchmark", "figure", "result"), rows)


def format_sizing(results: Results) -> str:
    """Return the cores and shards for some rates, from the measured CPU time for each job."""
    settings = {
        "bare": results["bare"]["strategies prefork"],
        "bare, fair share": results["bare"]["tenants prefork"],
        "production": results["production"]["strategies prefork"],
    }
    rows = [
        (
            "**measured:** CPU time for each job",
            *(
                f"Redis {each['redis_cpu_us']:.0f} µs, worker {each['worker_cpu_us']:.0f} µs"
                for each in settings.values()
            ),
        )
    ]
    for rate in TARGET_RATES:
        cells = (
            f"shards: {math.ceil(rate * each['redis_cpu_us'] / 1e6 / REDIS_LOAD)}, "
            f"worker cores: {math.ceil(rate * each['worker_cpu_us'] / 1e6)}"
            for each in settings.values()
        )
        rows.append((f"*extrapolated:* {rate:,} jobs a second", *cells))
    return format_table(("", *settings), rows)


def write_page(results: Results) -> None:
    """Replace the text between each pair of the page's markers."""
    sections = {
        "machine": results["machine"],
        "speed": format_speed(results),
        "scale": format_scale(results),
        "sizing": format_sizing(results),
    }
    marked = re.compile(r"(<!-- (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
    PAGE.write_text(marked.sub(lambda m: f"{m[1]}\n{sections[m[2]]}\n\n{m[3]}", PAGE.read_text()))


def describe_machine() -> str:
    """Return a sentence about the hardware and the versions."""
    with scale.run_redis() as server:
        info: Any = server.client.info("server")
    return (
        f"Measured on {len(os.sched_getaffinity(0))} cores that Redis and the workers share, with Python "
        f"{platform.python_version()}, Celery {celery.__version__} and Redis {info['redis_version']}."
    )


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
    write_page(results)


if __name__ == "__main__":
    main()
