"""Serves the pages of runs on this machine, for a browser that cannot open files.

The server listens on 127.0.0.1 only. Other users of the machine can reach this address too, so the
address of the pages contains a random word. It serves the files to which pages have links, and no
other ones: never a secret key or a checkpoint.

`write_pages` writes the pages of runs that no process trains, when somebody wants to see them.
"""

import contextlib
import functools
import secrets
import shutil
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import unquote, urlsplit

from research.base.file_status import exists, is_dir, is_file
from research.errors import UserError
from research.hosts.group.log import errors_as_warnings
from research.run_folder.pages.html_page import content_of
from research.run_folder.pages.index_page import Entries
from research.run_folder.pages.run_page import FILES
from research.run_folder.storage.folder import RunFolder
from research.runs.pages.index_page import write_index

TYPES = {
    ".html": "text/html; charset=utf-8",
    ".svg": "image/svg+xml",
    ".json": "application/json",
    ".jsonl": "text/plain; charset=utf-8",
    ".txt": "text/plain; charset=utf-8",
}

HOSTS = ("127.0.0.1", "localhost")
"""Names by which a browser can call this server. A website that points its own name to 127.0.0.1
is refused."""

POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "img-src data:; sandbox allow-scripts"
)
"""A file from a run folder can neither load anything nor read the pages of other runs."""

MAX_CONNECTIONS = 32
"""Maximum number of connections at the same time."""

PATIENCE = 10.0
"""Seconds that a browser has for its request, and for each part of the answer."""


class PageServer(ThreadingHTTPServer):
    """Serves at most MAX_CONNECTIONS at the same time, and closes others at once."""

    daemon_threads = True

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._free = threading.BoundedSemaphore(MAX_CONNECTIONS)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Starts a thread for the connection."""
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Answers the request. It is the whole work of a thread."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Prints nothing if a browser closes its connection early."""


class Pages(BaseHTTPRequestHandler):
    """Answers GET requests for the pages of a folder. All others are refused."""

    timeout = PATIENCE

    def __init__(self, root: Path, word: str, *arguments: Any):
        self._root, self._word = root.resolve(), word
        super().__init__(*arguments)

    def do_GET(self) -> None:
        """Sends a page, or a file to which a page has a link."""
        host = self.headers.get("Host", "").partition(":")[0]
        path = self._file() if host in HOSTS else None
        if path is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        with open(path, "rb") as file:
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", TYPES[path.suffix])
            self.send_header("Cache-Control", "no-store")
            self.send_header("Content-Security-Policy", POLICY)
            self.send_header("X-Content-Type-Options", "nosniff")
            self.end_headers()
            shutil.copyfileobj(file, self.wfile)

    def _file(self) -> Path | None:
        """Returns the requested file, or None if it must not be sent."""
        parts = PurePosixPath(unquote(urlsplit(self.path).path)).parts[1:]
        if not parts or not secrets.compare_digest(parts[0].encode(), self._word.encode()):
            return None
        try:
            path = self._root.joinpath(*(parts[1:] or ("index.html",))).resolve()
            is_allowed = path.is_relative_to(self._root) and path.name in ("index.html", *FILES)
            return path if is_allowed and is_file(path) else None
        except OSError, ValueError:  # such as a name with a null character
            return None

    def log_message(self, format: str, *arguments: object) -> None:
        """Prints nothing."""


def open_server(root: Path, port: int = 0) -> tuple[ThreadingHTTPServer, str]:
    """Returns a server for the pages below `root`, and the address of the first one.

    Raises UserError if the port is in use.
    """
    word = secrets.token_urlsafe(16)
    try:
        server = PageServer(("127.0.0.1", port), functools.partial(Pages, root, word))
    except OSError as error:
        raise UserError(
            f"--port {port} cannot be used ({error.strerror}): choose another one, or leave it out"
        ) from error
    return server, f"http://127.0.0.1:{server.server_port}/{word}/index.html"


def serve(root: Path, port: int = 0) -> None:
    """Writes the pages of `root`, prints their address, and serves them until Ctrl-C."""
    if not is_dir(root):
        raise UserError(f"{root} is no folder: give one that contains run folders")
    write_pages(root)
    server, address = open_server(root, port)
    print(f"{address}\n(Ctrl-C ends the server)", flush=True)
    with server, contextlib.suppress(KeyboardInterrupt):
        server.serve_forever()


def write_pages(root: Path, known: Entries = ()) -> Path:
    """Writes the page of all runs below `root`, and those of runs whose page is missing or old.

    Returns the path of the first one. Folders in which this process cannot write keep their page.
    `known` is that of `read_entries`.
    """
    root.mkdir(parents=True, exist_ok=True)
    index = write_index(root, known=known)
    for run in content_of(index)["runs"]:  # without the damaged ones, which that page names
        folder = RunFolder(path := root / run["name"])
        if exists(path / "config.json") and _is_old(path) and not folder.is_in_use():
            # Imports the whole package, which takes seconds.
            from research.runs.pages.run_page import write_run_page

            with errors_as_warnings(f"the page of {path} was not written"):
                write_run_page(folder)
    return index


def _is_old(run: Path) -> bool:
    """Returns whether the files of a run are newer than its page."""
    page = run / "index.html"
    if not exists(page):
        return True
    names = ("metrics.jsonl", "config.json", "evaluation.json", "not_finite.json")
    times = [(run / name).stat().st_mtime for name in names if exists(run / name)]
    return max(times, default=0.0) > page.stat().st_mtime
