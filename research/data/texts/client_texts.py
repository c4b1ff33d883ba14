"""Texts that belong to clients, such as the files of different authors, for federated learning.

In Shakespeare by role, every speaking role of every play is a client.
This is the data set of McMahan et al. 2017 (arXiv:1602.05629, §3), from 37 plays. It has the roles
with at least two lines, and the first 80 % of each role's lines are for training. Here, a line is a
speech.

The number of roles depends on the edition and on how names are parsed: 1,146 in the paper, 1,129 in
LEAF (Caldas et al. 2018, arXiv:1812.01097), 715 in TensorFlow Federated. Here, 1,117 of 1,347 roles
have at least two speeches (1,230 have at least two lines of verse or prose).
"""

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from research.data.files.download import PublishedFile, find, find_on_disk
from research.data.privacy_units import WINDOWS
from research.data.source import Example, RowSource
from research.errors import UserError


class ClientText(NamedTuple):
    """The text of a client in each split."""

    name: str
    train: str
    validation: str
    test: str  # empty if there is no test split


def split_texts(
    lines: dict[str, list[str]],
    validation: float,
    test: float,
    held_out_lines: Mapping[str, dict[str, list[str]]] | None = None,
) -> tuple[ClientText, ...]:
    """Returns the clients that have at least one line for every split.

    `validation` and `test` are fractions of a client's lines. Their numbers are rounded down, but
    are at least 1 unless the fraction is 0. The first lines are for training, the next ones for
    validation, the last ones for the test. `held_out_lines` has the clients' lines for the splits
    that have their own files. Raises UserError if `validation` is 0, or if no client has enough
    lines.
    """
    given = held_out_lines or {}
    if validation <= 0 and "validation" not in given:
        raise UserError(
            f"--data.validation-fraction must be more than 0 for clients with texts, but is "
            f"{validation:g}: set it to 0.2, as in McMahan et al. 2017"
        )
    shares = (0.0 if "validation" in given else validation, 0.0 if "test" in given else test)
    clients = []
    for name, own in lines.items():
        # 1e-9 corrects float errors, so that 0.3 of 10 lines are 3.
        held_out = [max(1, int(len(own) * share + 1e-9)) if share else 0 for share in shares]
        ends = np.cumsum([len(own) - sum(held_out), *held_out])
        if ends[0] < 1:
            continue
        parts = (own[: ends[0]], own[ends[0] : ends[1]], own[ends[1] :])
        clients.append(ClientText(name, *("".join(f"{x}\n" for x in part) for part in parts)))
    if not clients:
        raise UserError(
            f"none of the {len(lines)} clients has {2 + bool(test)} lines of text: use longer files"
        )
    by_name = {client.name: client for client in clients}
    for split, files in given.items():
        for name, own in files.items():
            text: Any = {split: "".join(f"{line}\n" for line in own)}
            by_name[name] = by_name.get(name, ClientText(name, "", "", ""))._replace(**text)
    return tuple(by_name.values())


class ClientWindows(RowSource):
    """Sequences of `context` tokens, each from a single client. The targets are the next tokens.

    The windows of a client follow each other. The last window ends with its text, so it can overlap
    the previous one. A text that is shorter than a window is repeated. So every client has
    a window, and all its tokens except the first are predicted. Evaluations use `ScoredOnce`.
    """

    couplings = (WINDOWS.within_clients(),)

    def __init__(self, texts: list[np.ndarray], context: int):
        """`texts` are the tokens of each client. A client without any has no window."""
        length = context + 1
        sizes = [len(text) for text in texts]
        texts = [np.resize(text, max(len(text), length)) if len(text) else text for text in texts]
        starts, owners, offset = [], [], 0
        new_targets = []
        for client, text in enumerate(texts):
            if not len(text):
                continue
            last = len(text) - length
            client_starts = np.append(np.arange(0, last, context), last)
            starts.append(offset + client_starts)
            owners.append(np.full(len(client_starts), client))
            # The windows before window i have predicted the targets up to i · context.
            first = np.arange(len(client_starts)) * context - client_starts
            end = np.minimum(sizes[client] - 1 - client_starts, context)
            new_targets.append(np.stack([first, end], axis=1))
            offset += len(text)
        self.tokens = np.concatenate(texts)
        self.context = context
        self.starts = np.concatenate(starts)
        self.owners = np.concatenate(owners)
        """Client of each window, int64 `[windows]`."""
        self.new_targets = np.concatenate(new_targets)
        """Start and end of the targets in each window that repeat no other, `[windows, 2]`."""
        self._offsets = np.arange(length)

    def __len__(self) -> int:
        return len(self.starts)

    @property
    def repeated_targets(self) -> int:
        """Number of the targets that repeat another one, in an overlap or in a short text."""
        return len(self) * self.context - int(np.diff(self.new_targets).sum())

    @property
    def targets(self) -> np.ndarray:
        """Targets of all windows, int32 `[windows, context]`."""
        return self.rows(np.arange(len(self)))["targets"]

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs` and `targets`, int32 `[rows, context]`."""
        windows = self.tokens[self.starts[indexes][:, None] + self._offsets]  # [rows, context + 1]
        return {
            "inputs": windows[:, :-1].astype(np.int32),
            "targets": windows[:, 1:].astype(np.int32),
        }


class ScoredOnce(RowSource):
    """The windows of clients, with `weights` of 0 for the targets that repeat another one."""

    def __init__(self, windows: ClientWindows, by_window: bool = False):
        """`by_window` gives each window one weight instead: the share of its new targets."""
        self._source = windows
        self._by_window = by_window

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs`, `targets` and float32 `weights`, `[rows, context]` or `[rows]`."""
        places = np.arange(self._source.context)
        ranges = self._source.new_targets[indexes]  # [rows, 2]
        is_new = (ranges[:, :1] <= places) & (places < ranges[:, 1:])
        weights = is_new.mean(axis=1) if self._by_window else is_new
        return self._source.rows(indexes) | {"weights": weights.astype(np.float32)}


FOLDER = "shakespeare-by-role"

# MIT's edition of the plays (shakespeare.mit.edu), in the public domain, at a fixed commit.
_EDITION = (
    "https://raw.githubusercontent.com/TheMITTech/shakespeare/"
    "6b82db852c7322dd33e95db347f0ddfc812c6409"
)
_DIGESTS = {
    "1henryiv": "69e80265106424a7656f404f3c236e1bf513d9e39c71b871c0dfcd043473e405",
    "1henryvi": "7cd9c35e008d40015550ac77ebce372f1fea940a3d6cb0ed29bf74194af1cebd",
    "2henryiv": "bbdaf77467c5c97e6135332d13ef7375fb470cce88cf06741e1221ace3d016e1",
    "2henryvi": "4614f8eee4b97ea46150122926f43404648197f9cb1408a684b7ab4e604d0279",
    "3henryvi": "8b24bb4b26f5e5d0cb7d0d9489fa8635149431625e86f7d5dc3a92067c75e26a",
    "allswell": "94ea943a80448b6a818961290dcf42ffb15d5ffc8d98be8f52351d89f67b4eed",
    "asyoulikeit": "848c6b7fccdb87aeb8d0fb1e461fcc2c6ff5958195f6d4364cdeb9df5acb8ec7",
    "cleopatra": "cb4e5a1e4edb60c73eb7921fa2c4433be4f3e95416cdcfe317f8856638b42742",
    "comedy_errors": "b5283e52606d57f7c09c86049a9965be08cd22fe2ff22d775e39a69addb04a81",
    "coriolanus": "5110948dc73dd582138d7ebf1b8dc0ecb964943d135b3d83f3782344768efb6d",
    "cymbeline": "6aa008979f3875d51caa7e1e3fb541b2565b97c3e4bab6019e34a7020f2dcb94",
    "hamlet": "f677d3c9a7ccb82b5f9ec20f9327fdc6e357e2311366a16ad64d656517d82866",
    "henryv": "4bd0c2a2a3fecdadc82ba335d9070d8f583369a9596174958f1b73a2302a9650",
    "henryviii": "65d22870ab8e8eb7596f0b00a34ddfbdd92257820d871e264c137af032a00573",
    "john": "a95f79d4881e06ee9cc52133dafc7bbf582107cff8d522f03f6c50f08ef47a22",
    "julius_caesar": "1b820bfeedb45303ab059f4c6c1bce3b9d7ce130a2422116aa0bc4581ee031fa",
    "lear": "fe7f83c3a54308b73b3221e928b850352a647c2f1bb555646bf644b873f293bc",
    "lll": "0b159db8f20f4c6c8de92dd2db96457f6affe1e7dd137389dbbdc4970f2deb36",
    "macbeth": "d1489188f81c4f0ff4b8ed8df5154df76a79ccb0ec8328a577a3fbf89bd113b7",
    "measure": "77e3b622779e3829502c8dcdb6b697ae7021675161bb26ccb263339b7d1adb44",
    "merchant": "39cb40b75efbef5b23df3cb984dda2db2914c2d4f77ba72d1978ae463a2e0d00",
    "merry_wives": "658f66c0387579df3ca2d25ed85fcf8851ccaac16deee1a00d9c4dbf9f1e2389",
    "midsummer": "b6a1f8fd3099cfc1f8d4199907ebcc9ad7a673d8a154a08904eda95f18fb547e",
    "much_ado": "edd3c781d777b1a6abca76e15b6c3f4b8a79fd7d9e63b920d16588d53051d1be",
    "othello": "ea95d7b751d67809b2cd8792ad3ca55a36aa8c8d7979165e53c9f34d8036a08d",
    "pericles": "89622d8a3e1d283e5d5061882617f7f71c515dc2552eeb15044cbf7ed5fb0b32",
    "richardii": "b3fa97338c61e9c9e67fcbdcda21c11bea21470aeda672cf6ced8a4b2422d373",
    "richardiii": "4656be3b262028ece67f2ae60efcfcd11aea4401cb58706b994deee09b307b39",
    "romeo_juliet": "0cf9083fdc2ba5f1b1a88700c8429742a3734379038fa4d7698323224d1bc9dd",
    "taming_shrew": "88b2885c14bf5068135b166fc7ace8d1b7e0bbb3a70d2abe0f77abd315a616c8",
    "tempest": "c3ed4bec5e1f07801ac9ef0ee0ae93e892ded38796bda443d51a5c78b76c3440",
    "timon": "3616850447512323a3ae813c1437da9a19457b1f34a549b03ff39c1402c50c11",
    "titus": "80ee75a49de4b4560343fea4e514749a6506f7811ef9e27ab68896ff5bf67d57",
    "troilus_cressida": "78983aa2bbc300416c2dc14edf5eb00e595693cb01bbe1d8de1db91ec719dd05",
    "twelfth_night": "0b738f028caa2541d96838a859c14152d690272970649cb82f428ce1dfcc7106",
    "two_gentlemen": "3cedd433df03b617c9b5d66481b3e778970a3e1306da4a147ba997311c6bfeb0",
    "winters_tale": "09ec2501fc25dc9fad5061513be93ffaaf051fe14f04e59e430da77af745b34b",
}
PLAYS = [
    PublishedFile(f"{name}.html", digest, f"{_EDITION}/{name}/full.html")
    for name, digest in _DIGESTS.items()
]
# The same speeches in one file, for machines that lack the plays.
PARSED_PLAYS = PublishedFile(
    "shakespeare_by_role.json.gz",
    "d26c1cbf627c1599d043a832af1c90e426b85b2377693684ce5ab36d9bdfa065",
    unpacked_sha256="1e798e5c09c23c9b27610827aaaace15f8028c01ef0eb6ca5735ef75a87a0f2a",
)

_TITLE = re.compile(r"<title>(.*?): Entire Play")
_SPEECH = re.compile(r"<A NAME=speech\d+><b>(.*?)</b></a>")
_LINE = re.compile(r"<A NAME=[\d.]+>(.*?)</A>")


def read_speeches() -> dict[str, list[str]]:
    """Returns the speeches of every role, in the order of the play.

    Raises UserError if the plays are missing and cannot be downloaded.
    """
    if content := find_on_disk(FOLDER, PARSED_PLAYS):
        corpus = json.loads(content)
        return {name: corpus["speeches"][name] for name in corpus["users"]}
    return speeches_of(page.decode() for page in find(FOLDER, PLAYS))


def speeches_of(pages: Iterable[str]) -> dict[str, list[str]]:
    """Returns the speeches in pages of MIT's edition, by the sorted names `play/role`.

    A speech is the first block of lines after a speaker's name. Later blocks without a speaker
    mostly hold stage directions, and are left out.
    """
    speeches: dict[str, list[str]] = {}
    for page in pages:
        [play] = _TITLE.findall(page)
        _, *parts = _SPEECH.split(page)
        for role, text in zip(parts[::2], parts[1::2], strict=True):
            if lines := _LINE.findall(text.partition("</blockquote>")[0]):
                speech = "\n".join(line.strip() for line in lines)
                speeches.setdefault(f"{play}/{role.strip()}", []).append(speech)
    return dict(sorted(speeches.items()))
