"""What mkdocs does beside what ``mkdocs.yml`` says."""

from __future__ import annotations

from typing import Any


def on_page_markdown(markdown: str, page: Any, config: Any, **_: Any) -> str:
    """Have the search show answers before names, and name the repository if its address is known."""
    if page.file.src_uri.startswith("how-to/"):
        page.meta["search"] = {"boost": 3}
    return markdown.replace("git+ADDRESS", f"git+{config.repo_url or 'ADDRESS'}")
