"""Draw what the example in the README prints, as ``docs/pictures/order.svg``: ``python docs/order.py``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PICTURE = ROOT / "docs" / "pictures" / "order.svg"
#: Colours that people tell apart who see no red or no green.
COLOURS = {"A": "#4477aa", "B": "#ee7733", "C": "#228833"}
TITLE = (
    "The jobs of three customers, Acme, Bolt and Coil, in the order in which one worker runs them:"
)
LEFT, STEP, SIZE = 150, 31, 27


def read(readme: str) -> list[tuple[str, Sequence[str]]]:
    """Return the rows of the example: the name of a worker, and whose jobs it starts."""
    rows = re.findall(r"^(stock Celery|celery-strategies) +((?:[ABC] ?)+)$", readme, re.MULTILINE)
    return [(name, jobs.split()) for name, jobs in rows]


def draw(rows: Sequence[tuple[str, Sequence[str]]]) -> str:
    """Return the picture. Its text is dark on a light page, and light on a dark one."""
    width = LEFT + STEP * max(len(jobs) for _, jobs in rows)
    shapes = [f'<text x="0" y="14">{TITLE}</text>']
    for row, (name, jobs) in enumerate(rows):
        top = 30 + 42 * row
        shapes.append(f'<text x="0" y="{top + 18}">{name}</text>')
        for place, job in enumerate(jobs):
            left = LEFT + STEP * place
            shapes += [
                f'<rect x="{left}" y="{top}" width="{SIZE}" height="{SIZE}" rx="4" fill="{COLOURS[job]}"/>',
                f'<text x="{left + SIZE / 2}" y="{top + 18}" class="job">{job}</text>',
            ]
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {30 + 42 * len(rows)}" width="{width}">',
            "<style>text { font: 14px sans-serif; fill: #222 } .job { fill: #fff; text-anchor: middle }",
            "@media (prefers-color-scheme: dark) { text { fill: #ddd } }</style>",
            *shapes,
            "</svg>\n",
        ]
    )


if __name__ == "__main__":
    PICTURE.write_text(draw(read((ROOT / "README.md").read_text())))
