"""Keeps passwords and tokens out of what a run stores or prints about its start."""

import re
from collections.abc import Sequence

MASK = "(secret)"

SECRET_NAME = re.compile(
    r"secret|password|passwd|credential|(api|access|wandb)[_-]?key"
    r"|(^|\.|(hf|hub|auth|access|api|github|wandb)[_-])token$",
    re.IGNORECASE,
)
"""Names of options and variables whose texts are secret. `eos_token` is not one of them."""

_ASSIGNMENT = re.compile(r"""([\w-]+)(["']?\]?\s*(?::\s*str\s*=|[:=])\s*)(["'])(.+?)\3""")
_PASSWORD_IN_URL = re.compile(r"(?<=://)[^/\s@]+(?=@)")
_TOKEN = re.compile(r"\b(hf_|gh[pousr]_|github_pat_|sk-|AKIA)(?=[\w-]*[A-Z0-9])[\w-]{16,}")
"""Tokens of Hugging Face, GitHub, model APIs and AWS, which their beginnings give away."""


def masked_text(text: str) -> str:
    """Returns code or a word without known tokens, passwords in URLs, and the texts that it
    assigns to secret names, as in `api_key = "..."`."""

    def assignment(match: re.Match[str]) -> str:
        name, operator, quote, _ = match.groups()
        return f"{name}{operator}{quote}{MASK}{quote}" if SECRET_NAME.search(name) else match[0]

    text = _ASSIGNMENT.sub(assignment, text)
    text = _PASSWORD_IN_URL.sub(MASK, text)
    return _TOKEN.sub(MASK, text)


def masked_command(words: Sequence[str]) -> list[str]:
    """Returns a command without its secrets, as in `--hf-token X` or `wandb.api_key=X`."""
    masked = []
    follows_secret_option = False
    for word in words:
        name, has_value, _ = word.partition("=")
        is_option = word.startswith("-")
        is_secret_name = bool(SECRET_NAME.search(name.lstrip("-")))
        if has_value and is_secret_name:
            masked.append(f"{name}={MASK}")
        elif follows_secret_option and not is_option:
            masked.append(MASK)
        else:
            masked.append(masked_text(word))
        follows_secret_option = is_option and is_secret_name and not has_value
    return masked
