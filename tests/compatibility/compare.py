"""Where two things that were seen differ."""

from __future__ import annotations

from typing import Any


def differences(stock: Any, ours: Any, path: str = "") -> dict[str, tuple[Any, Any]]:
    """Return where what was seen differs: path -> what stock has there, and what ours has."""
    if isinstance(stock, dict) and isinstance(ours, dict):
        pairs = {
            f".{key}": (stock.get(key, "absent"), ours.get(key, "absent"))
            for key in {**stock, **ours}
        }
    elif isinstance(stock, list) and isinstance(ours, list) and len(stock) == len(ours):
        pairs = {f"[{place}]": pair for place, pair in enumerate(zip(stock, ours, strict=True))}
    elif stock == ours and type(stock) is type(ours):
        return {}
    else:
        return {path: (stock, ours)}
    found = {}
    for step, pair in pairs.items():
        found.update(differences(*pair, path + step))
    return found
