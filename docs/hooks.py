"""MkDocs hooks for the documentation site."""

from __future__ import annotations

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    """Rank how-to guides first in search results, widen two pages, and fill in the repository URL if it is set."""
    if page.file.src_uri.startswith("how-to/"):
        page.meta["search"] = {"boost": 3}
    if page.file.src_uri in ("index.md", "comparison.md"):
        # Their sidebar would list only the page itself, and they need the width.
        page.meta["hide"] = ["navigation"]
    return markdown.replace("git+ADDRESS", f"git+{config.repo_url or 'ADDRESS'}")
