"""A recursive diff of nested observations."""

from __future__ import annotations

from typing import Any


def find_differences(stock: Any, ours: Any, path: str = "") -> dict[str, tuple[Any, Any]]:
    """Map the path of each difference to the stock value and the strategies value."""
    if isinstance(stock, dict) and isinstance(ours, dict):
        pairs = {
            f".{key}": (stock.get(key, "absent"), ours.get(key, "absent"))
            for key in {**stock, **ours}
        }
    elif isinstance(stock, list) and isinstance(ours, list) and len(stock) == len(ours):
        pairs = {f"[{index}]": pair for index, pair in enumerate(zip(stock, ours, strict=True))}
    elif stock == ours and type(stock) is type(ours):
        return {}
    else:
        return {path: (stock, ours)}
    found = {}
    for step, pair in pairs.items():
        found.update(find_differences(*pair, path + step))
    return found
