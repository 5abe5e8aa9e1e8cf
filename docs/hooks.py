"""What mkdocs does beside what ``mkdocs.yml`` says."""

from __future__ import annotations

from typing import Any


def on_page_markdown(markdown: str, page: Any, **_: Any) -> None:
    """Have the search show answers before names."""
    if page.file.src_uri.startswith("how-to/"):
        page.meta["search"] = {"boost": 3}
