"""Finds the faults of a finished site: dead links, and options that a reader cannot copy."""

import re
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

OPTION_WITH_DASH = re.compile(r"(?<!\w)\N{EN DASH}[a-z][\w.-]*")
"""An option whose two hyphens have become a dash. The dash in a range follows a digit or a word."""


class Page(HTMLParser):
    """The links, the anchors and the damaged options of an HTML page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors: set[str] = {""}
        self.options_with_dash: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        for name, value in attributes:
            if name in ("href", "src") and value:
                self.links.add(value)
            elif name == "id" and value:
                self.anchors.add(value)

    def handle_data(self, data: str) -> None:
        self.options_with_dash.update(OPTION_WITH_DASH.findall(data))


def faults_of_site(site: Path) -> Iterator[str]:
    """Yields a line for every dead link of `site`, and for every option that begins with a dash."""
    pages = {path: Page(path) for path in site.rglob("*.html")}
    for path, page in pages.items():
        name = path.relative_to(site)
        for link in _dead_links(path, pages):
            yield f"dead link: {name}: {link}"
        for option in sorted(page.options_with_dash):
            yield f"a dash instead of two hyphens: {name}: {option}"


def _dead_links(path: Path, pages: dict[Path, Page]) -> Iterator[str]:
    """Yields the links of the page at `path` that lead to no page, no file or no section."""
    for link in sorted(pages[path].links):
        parts = urlsplit(link)
        if parts.scheme or parts.netloc:
            continue
        target = (path.parent / unquote(parts.path)).resolve() if parts.path else path
        if target.is_dir():
            target /= "index.html"
        known = pages[target].anchors if target in pages else {unquote(parts.fragment)}
        if not target.exists() or unquote(parts.fragment) not in known:
            yield link
