"""Divides a long text at boundaries of its tokens, so that the pieces can be tokenized apart."""

import re

_LINE_BREAK = re.compile(r"(?<=\S)\n(?=\S)")
_BETWEEN_WORDS = re.compile(r"(?<=[^\W\d_])(?= [^\W\d_])")


def pieces_of(text: str, characters: int = 2**16, longest: int | None = None) -> list[str]:
    """Returns consecutive pieces with about `characters` characters, one or more.

    All pieces but the last end with a single line break, with no other space around it. There, the
    tokens of the whole text have a boundary, too. If there is none within `longest` characters, a
    piece ends before a space between two letters.
    """
    pieces: list[str] = []
    start = 0
    while True:
        limit = len(text) if longest is None else start + longest
        cut = _LINE_BREAK.search(text, start + characters, limit)
        cut = cut or _BETWEEN_WORDS.search(text, limit) or _LINE_BREAK.search(text, limit)
        if cut is None:
            return [*pieces, text[start:]]
        pieces.append(text[start : cut.end()])
        start = cut.end()
