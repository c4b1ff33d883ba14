"""docs/compiler.md shows what its examples print. As a program, this file writes that output."""

import contextlib
import io
import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "compiler.md"


def with_real_output(text):
    """Runs the Python blocks, and fills each text block with the output of the one before it."""
    names = {"__name__": PAGE.stem}
    outputs = []

    def renewed(block):
        if block[1] == "text":
            return f"```text\n{outputs[-1]}```"
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            exec(compile(block[2], str(PAGE), "exec"), names)
        outputs.append(printed.getvalue())
        return block[0]

    return re.sub(r"^```(python|text)\n(.*?)^```$", renewed, text, flags=re.MULTILINE | re.DOTALL)


def test_the_page_shows_the_real_programs():
    text = PAGE.read_text()
    assert with_real_output(text) == text, "run python -m tests.parallel.test_compiler_page"


if __name__ == "__main__":
    PAGE.write_text(with_real_output(PAGE.read_text()))
