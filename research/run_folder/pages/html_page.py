"""Puts the parts of a page into one HTML file: styles, scripts and the content as JSON.

Nothing that a run contains becomes HTML. It is JSON in the file, and the scripts show it as text.
The content security policy of the page also forbids all other scripts, and the network.
"""

import base64
import functools
import hashlib
import html
import json
import os
import re
from pathlib import Path

from research.base.file_status import exists
from research.base.formats import Json

STATIC = Path(__file__).with_name("static")

GENERATOR = '<meta name="generator" content="Reigen">'
"""Marks the pages that this project writes."""

_CONTENT = re.compile(r'<script type="application/json" id="content">(.*?)</script>', re.DOTALL)


def html_page(title: str, kind: str, content: Json) -> str:
    """Returns a page that needs no other file. `kind` names its script: run or index."""
    script, digest = _script(kind)
    title = html.escape(title.encode(errors="replace").decode())  # a name can be no valid text
    policy = f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{digest}'"
    policy += "; img-src data:"
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n{GENERATOR}\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{title}</title>\n<style>{_read('uPlot.min.css')}{_read('page.css')}"
        "</style>\n</head>\n<body>\n<noscript>This page needs JavaScript.</noscript>\n"
        f'<script type="application/json" id="content">{_escaped(content)}</script>\n'
        f"<script>{script}</script>\n</body>\n</html>\n"
    )


def content_of(path: Path) -> Json:
    """Returns the content of a page, or an empty one if there is none of our pages."""
    try:
        page = path.read_text(encoding="utf-8")
        found = _CONTENT.search(page)
        return json.loads(found[1]) if found and GENERATOR in page else {}
    except OSError, ValueError:
        return {}


def link_to_index(run: Path) -> str:
    """Returns the relative address of the page of all runs, or an empty text if there is none."""
    root = index_folder(run)
    return "" if root is None else f"{os.path.relpath(root, run)}/index.html"


def index_folder(run: Path) -> Path | None:
    """Returns the folder for the page of all runs, if there is one.

    This is a folder above the run that has such a page, or that is called `runs` and has no page.
    """
    for folder in list(run.absolute().parents)[:3]:
        page = folder / "index.html"
        if is_index(page) or (folder.name == "runs" and not exists(page)):
            return folder
    return None


def is_index(path: Path) -> bool:
    """Returns whether the file is a page of all runs."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            beginning = file.read(1000)
    except OSError:
        return False
    return GENERATOR in beginning and "<title>Runs" in beginning


def _escaped(content: Json) -> str:
    """Returns JSON that cannot end the script element around it. NaN and infinity become null."""
    text = json.dumps(content, separators=(",", ":"))
    if "NaN" in text or "Infinity" in text:
        finite = json.loads(text, parse_constant=lambda name: None)
        text = json.dumps(finite, separators=(",", ":"))
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")


@functools.cache
def _script(kind: str) -> tuple[str, str]:
    """Returns the scripts of a page, and their digest for its security policy."""
    script = "\n".join(map(_read, ("uPlot.iife.min.js", "elements.js", "charts.js", f"{kind}.js")))
    digest = hashlib.sha256(script.encode()).digest()
    return script, base64.b64encode(digest).decode()


@functools.cache
def _read(name: str) -> str:
    return (STATIC / name).read_text(encoding="utf-8")
