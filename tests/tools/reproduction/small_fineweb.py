"""A small setting of the FineWeb recipes, and a local server with the protocol of the Hub.

`fineweb_losses.json` has what the authors' programs gave for these sizes, shards and weights on a
CPU, with PyTorch 2.13: the 20 training losses, and then the validation loss. They are
`train_gpt2.py` of karpathy/llm.c at f1e2ace, and `train_gpt_simple.py` of
KellerJordan/modded-nanogpt at f411b3d. For float32, the latter ran without its two conversions to
bfloat16. Their loaders, groups of parameters, schedules, zeros and ones were their own.
"""

import hashlib
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import numpy as np

LAYERS, WIDTH, HEAD_DIM = 2, 32, 16
# If this divided a batch's 128 tokens, some biases of the head would have a first gradient of 0
# plus rounding. Adam makes a whole step of that.
VOCABULARY = 61
BATCH, CONTEXT, STEPS = 8, 16, 20
SHARD_TOKENS, VALIDATION_TOKENS = 1000, 384  # a shard lasts 7 steps, and has an unused end
LLMC_RATE, LLMC_WARMUP = 0.006, 5  # so that 20 steps show the warm-up, the cosine and the decay


def shards():
    """Returns the content of five shards by name. Most tokens follow from the one before."""
    random, contents = np.random.RandomState(0), {}
    for number in range(5):
        tokens = np.cumsum(random.choice([1, 1, 1, 2, 7], SHARD_TOKENS)) % VOCABULARY
        header = np.pad([20240520, 1, SHARD_TOKENS], (0, 253))
        name = f"fineweb_{'train' if number else 'val'}_{number:06}.bin"
        contents[name] = header.astype("<i4").tobytes() + tokens.astype("<u2").tobytes()
    return contents


def weights(name, shape, deviation):
    """Returns the random initial weights of the parameter with our `name`."""
    return np.float32(np.random.RandomState(zlib.crc32(name.encode())).normal(0, deviation, shape))


class Hub(ThreadingHTTPServer):
    """Redirects from a file's name to its content, as the Hub does for large files."""

    def __init__(self, files):
        super().__init__(("127.0.0.1", 0), Handler)
        self.files = files
        self.faults = {}  # by name: "cut", "damaged" or "absent", for each of the next downloads
        self.requests = 0
        self.downloads = []  # name and first byte


class Handler(BaseHTTPRequestHandler):
    def answer(self, status, headers=(), body=b""):
        self.server.requests += 1
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **dict(headers)}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self):
        folder, _, name = self.path.rpartition("/")
        content = self.server.files.get(name)
        if folder != "/datasets/kjj0/fineweb10B-gpt2/resolve/main" or content is None:
            return self.answer(404, {"X-Error-Code": "EntryNotFound"})
        headers = {
            "Location": f"http://localhost:{self.server.server_port}/storage/{name}",
            "X-Repo-Commit": 40 * "a",
            "X-Linked-ETag": f'"{hashlib.sha256(content).hexdigest()}"',
            "X-Linked-Size": len(content),
        }
        return self.answer(302, headers)

    def do_GET(self):
        folder, _, name = self.path.rpartition("/")
        if folder != "/storage":
            return self.do_HEAD()
        start = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")[0])
        whole, fault = self.server.files[name], (self.server.faults.get(name) or [None]).pop(0)
        self.server.downloads.append((name, start))
        if fault == "absent":
            return self.answer(404)
        body = whole[start:-2] + b"\x05\x01" if fault == "damaged" else whole[start:]
        headers = {"Content-Length": len(body)}
        headers |= (
            {"Content-Range": f"bytes {start}-{len(whole) - 1}/{len(whole)}"} if start else {}
        )
        sent = body[: len(body) // 2] if fault == "cut" else body
        return self.answer(206 if start else 200, headers, sent)

    def log_message(self, *_):
        pass
