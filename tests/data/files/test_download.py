"""Published files: local files are verified, and missing files are downloaded or an error."""

import gzip
import hashlib
import http.server
import socketserver
import subprocess
import sys
import threading

import pytest

from research.base.cache import cache_folder, save_atomically
from research.data.files.download import PublishedFile, find, packaged
from research.errors import UserError

CONTENT = b"what was published\n" * 1000
UNREACHABLE = "http://127.0.0.1:9/file.bin"  # the discard port, which refuses at once


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    monkeypatch.setenv("RESEARCH_DATA", str(tmp_path / "given"))
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))
    (tmp_path / "given" / "set").mkdir(parents=True)
    return tmp_path


@pytest.fixture
def publisher():
    """Serves CONTENT at every address, and counts the requests."""

    class Handler(http.server.BaseHTTPRequestHandler):
        requests = 0

        def do_GET(self):
            Handler.requests += 1
            self.send_response(200)
            self.send_header("Content-Length", str(len(CONTENT)))
            self.end_headers()
            self.wfile.write(CONTENT)

        def log_message(self, *_):
            pass

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        yield f"http://127.0.0.1:{server.server_address[1]}/file.bin", Handler
        server.shutdown()
        thread.join()


def test_a_local_file_is_used_without_a_download(folders):
    (folders / "given/set/file.bin").write_bytes(CONTENT)
    assert find("set", [PublishedFile("file.bin", digest(CONTENT), UNREACHABLE)]) == [CONTENT]


def test_the_error_for_a_corrupt_file_has_both_digests(folders):
    path = folders / "given/set/file.bin"
    path.write_bytes(CONTENT[:-1])
    with pytest.raises(UserError) as raised:
        find("set", [PublishedFile("file.bin", digest(CONTENT), UNREACHABLE)])
    for part in (str(path), digest(CONTENT), digest(CONTENT[:-1])):
        assert part in str(raised.value)


def test_a_gz_file_is_verified_by_its_decompressed_content(folders):
    file = PublishedFile("file.gz", "0" * 64, UNREACHABLE, unpacked_sha256=digest(CONTENT))
    path = folders / "given/set/file.gz"
    for level in (1, 9):
        path.write_bytes(gzip.compress(CONTENT, level))
        assert find("set", [file]) == [CONTENT]
    path.write_bytes(gzip.compress(CONTENT)[:-20])
    with pytest.raises(UserError, match=r"file\.gz is not a complete gz file"):
        find("set", [file])


def test_a_download_is_verified_and_cached(folders, publisher):
    url, handler = publisher
    file = PublishedFile("file.bin", digest(CONTENT), url)
    assert find("set", [file]) == [CONTENT]
    assert find("set", [file]) == [CONTENT]
    assert handler.requests == 1
    assert (folders / "cache/data/set/file.bin").read_bytes() == CONTENT


def test_a_download_with_a_wrong_digest_is_an_error_and_is_not_cached(folders, publisher):
    url, _ = publisher
    with pytest.raises(UserError, match="could not be downloaded"):
        find("set", [PublishedFile("file.bin", digest(b"other"), url)])
    assert not list((folders / "cache/data/set").iterdir())


def test_without_a_network_the_error_names_the_address_and_the_alternative():
    with pytest.raises(UserError) as raised:
        find("set", [PublishedFile("file.bin", digest(CONTENT), UNREACHABLE)])
    message = str(raised.value)
    assert "set RESEARCH_DATA to a folder that contains set/file.bin" in message
    assert UNREACHABLE in message and "\n" not in message


def test_a_file_without_an_address_must_be_local():
    with pytest.raises(UserError, match="set RESEARCH_DATA to a folder that contains set/file.npz"):
        find("set", [PublishedFile("file.npz", digest(CONTENT))])


def test_research_data_must_be_a_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("RESEARCH_DATA", str(tmp_path / "absent"))
    with pytest.raises(UserError, match=r"RESEARCH_DATA=.*absent is not a folder"):
        find("set", [PublishedFile("file.bin", digest(CONTENT), UNREACHABLE)])


def test_a_cache_that_is_not_writable_is_an_error(folders):
    (folders / "cache").write_text("a file where the folder should be")
    with pytest.raises(UserError, match="set RESEARCH_CACHE"):
        save_atomically(cache_folder() / "data" / "x", b"content")


def test_the_default_cache_is_in_the_home_folder(monkeypatch, tmp_path):
    assert cache_folder() == tmp_path / "cache"
    monkeypatch.delenv("RESEARCH_CACHE")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert cache_folder() == tmp_path / ".cache" / "reigen"


def test_a_missing_file_of_a_package_is_an_error():
    with pytest.raises(UserError, match="no installed sklearn contains absent.csv"):
        packaged("sklearn", "absent.csv", "")


def test_importing_research_data_does_not_import_heavy_packages():
    heavy = "{'jax', 'grain', 'sklearn', 'scipy', 'tokenizers', 'pooch'}"
    program = f"import sys, research.data; sys.exit(str({heavy} & set(sys.modules) or ''))"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ran.stderr.strip() == "", ran.stderr
