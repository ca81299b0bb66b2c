"""Decides what is a secret, and masks secrets in texts, nested settings and command lines.

`is_secret` makes the decision. The other functions only find the names and values to ask it about.
A false alarm does harm too, because masked settings are compared to tell experiments apart.
"""

from __future__ import annotations

import functools
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

MASK = "REDACTED-BY-HPCTRAIN"
"""Stands for every secret. It needs no quoting in a shell, a URL or HTML."""

# These patterns describe the last word of a name, and the word before it.
_PASSWORD_WORD = re.compile(
    r"\w*(password|passwd|passphrase)s?|\w*secrets?|credentials?|creds|authorization|cookie"
)
_SUBJECT_WORD = re.compile("secrets?|passwords|credentials|creds|cookie")
"""Matches the password words that may also name what a model learns, as in steganography."""
_TOKEN_WORD = re.compile(r"token|auth|bearer|pwd?")
_KEY_WORD = re.compile(r"key|pass|pat|sig|signature")
_PROVIDER = "aws|azure|comet|gh|github|gitlab|hf|huggingface|kaggle|mlflow|neptune|openai|wandb"
_SERVICE = (
    f"{_PROVIDER}|access|account|api|auth|bearer|client|db|encryption|ftp|hub|license|login|oauth|"
    "private|proxy|refresh|sas|secret|security|signing|slack|smtp|ssh|subscription|tracking"
)
_SERVICE_WORD = re.compile(_SERVICE)
_DATA_OWNER_WORD = re.compile("account|client|db|tracking")
"""Matches the service words whose key may also be a column, as in federated learning."""
_JOINED_WORDS = re.compile(rf"({_SERVICE})(key|token|pass)s?")
_MODELING_WORD = re.compile(
    "blank|bos|cache|class|cls|column|end|eos|group|id|image|index|input|instance|label|mask|"
    "metric|next|output|pad|padding|per|placeholder|pool|pooling|prefix|primary|prompt|public|sep|"
    "separator|sort|special|split|start|stop|target|text|trigger|unk"
)
_SWITCH_WORD = re.compile("ask|has|is|no|prompt|require|skip|use|with|without")
_TRAILING_WORD = re.compile(rf"\d+|b64|base64|dev|hex|prod|read|str|string|value|write|{_PROVIDER}")

# These patterns describe a value.
_NO_VALUE = re.compile(
    rf"|true|false|yes|no|on|off|none|null|auto|[01]|\.\.\.|{MASK}"
    r"|(?-i:\$[A-Z_][A-Z_\d]*)|\$[{(].*",  # a reference to a variable, or a command's output
    re.IGNORECASE,
)
_NUMBER = re.compile(r"[-+]?\d{1,9}(\.\d*)?(e[-+]?\d+)?|nan|-?inf", re.IGNORECASE)
_AMOUNTS = re.compile(r"[\d.]+(,[\d.]+)+|[\d_]{1,13}000|\d+(\.\d+)?[kKMBT]")
"""Matches a list of numbers, and a count that is too round to be random."""
_WORDS = re.compile(r"[A-Za-z][a-z]{0,13}(_[A-Za-z][a-z]{0,13}){0,2}")
_AMOUNT_OR_DATA_PATH = re.compile(
    r"\d{1,5}|-?\d*\.\d+|[\d.]+e[-+]?\d+|[a-z\d_.-]*(/[a-z\d_.-]*)+|[\w-]+\.(csv|json|np[yz]|txt)"
)
_PATH = re.compile(r"/.*|[\w./-]+\.[a-z][a-z\d]{0,6}")
_CERTAIN_PATH = re.compile(r"(~|\.\.?|\$[A-Z_]+)/[\w./-]+|/[\w/-]+\.[\w./-]+|[\w./-]+\.(json|pem)")
"""Matches a path that cannot be mistaken for Base64 text, which may begin with a slash too."""
_TEXT_TOKEN = re.compile(
    r"[<\[].*[>\]]|\W+|.|bos|bpe|cls|eos|first|last|mask|mean|pad|sep|unigram|unk"
    r"|(byte|char|character|sentence|subword|word)(s|piece)?|(bpe|unigram)[-_]?\d+k?"
)
_RANDOM_PART = re.compile(
    r"(?<![^\W_])(?=[^\W_]{12})(?=[^\W_]*\d)"  # a long mix of letters and digits,
    r"(?![A-Za-z][a-z]{3}[A-Za-z]*\d+[A-Za-z]*(?![^\W_]))"  # but not temperature850hPa
    r"(?![a-z]{4,}\d+x\d+(?![^\W_]))\d*[^\W\d_]"  # or wideresnet28x10
    r"|[^\W_]{24}|[\da-f]{8}(-[\da-f]{4}){3}"
)
_ISSUED_SECRET = re.compile(
    r"""(?<![A-Za-z\d])(?:
        hf_(?!(?:[A-Z][a-z]{2,}){3,}\d?\b)  # not a class, as in hf_BertForTokenClassification
          (?:[A-Za-z\d]{30,}|(?=[a-z\d]*[A-Z])(?=[A-Za-z]*\d)[A-Za-z\d]{16,})
        | (?:gh[oprsu]_|github_pat_|glpat-|wandb_v1_|xox[abprs]-|AIza)[\w-]{20,}
        | sk-(?!learn)(?=[\w-]{0,60}[A-Za-z\d]{16})[\w-]{20,}
        | A[KS]IA[A-Z\d]{16}\b
        | dapi[\da-f]{32}
        | eyJ[\w-]{8,}\.eyJ[\w-]{8,}\.[\w-]*
        | (?<=Bearer\ )(?=[\w.~+/-]{0,60}\d|[\w.~+/-]{16})[\w.~+/=-]{8,}
        | (?:(?<=Authorization:\ Basic\ )|(?<=Authorization:\ [Tt]oken\ ))[\w+/=-]{8,}
        | (?<=hooks\.slack\.com/services/)[\w/-]+
        | (?<=discord\.com/api/webhooks/)[\w/-]+
        | (?<=wandb\ login\ )[\da-f]{40}
        | -----BEGIN[A-Z ]*PRIVATE\ KEY-----[\s\S]*?(?:-----END[A-Z ]*-----|\Z)
    )""",
    re.VERBOSE,
)
"""Matches the formats in which services issue their tokens and keys."""

# These patterns find names and values in a text. The limits keep their time linear.
_NAME_HINT = re.compile("pass|pw|secret|cred|auth|cookie|token|pat|bearer|key|sig", re.IGNORECASE)
_NAME = re.compile(
    r"""(?<![\w.-])(?P<name>[\w.-]{1,200})(?P<joint>(?:\\?["'])?[ \t]*[=:][ \t]*|[ \t]+)"""
)
_END_OF_VALUE = r"[,;&]\s*[\w.-]+="
_VALUE_IN_TEXT = re.compile(
    rf"""'"'"'(?P<shell>[^'\n]*) | \\"(?P<json>[^\\\n]*)
    | "(?P<double>(?:\\.|[^"\\\n])*) | '(?P<single>[^'\n]*)
    | (?P<bare>(?:(?!{_END_OF_VALUE})[^\s"'`]){{0,4096}}[^\s"'`,;&:.)}}\]])""",
    re.VERBOSE,
)
_ASSIGNMENT = re.compile(rf"([\w.+-]+)=((?:(?!{_END_OF_VALUE}).){{0,4096}})", re.DOTALL)
_CHANGED_SETTING = re.compile(
    r"""(?<![\w.])(?P<name>[\w.]+)\ (?:unset|"(?P<old>(?:\\.|[^"\\\n])*)")
    \ ->\ (?:unset|"(?P<new>(?:\\.|[^"\\\n])*)")""",
    re.VERBOSE,
)
_CODE = re.compile(r"[\[{(].*|[A-Za-z_.]+[(\[].*|(args|cfg|config|self)\.\w+")
_LOGIN = re.compile(
    r"""(?:(?<=://)|(?<=(?i:proxy)=))(?P<user>[^\s/:@"']*)
    (?::(?!\d*/)(?P<password>[^\s/"]*|[^\s@"',]{0,256}))?@(?!sha256:)""",
    re.VERBOSE,
)
_URL_QUERY = re.compile(r"""://[^\s?"'<>]{0,2000}\?(?P<query>[^\s"'<>#]+)""")
_SIGNATURE = re.compile(r"(?:^|[&;])(?:x-\w+-)?(?:sig|signature)=", re.IGNORECASE)
_SIGNING_FIELD = re.compile(
    r"(?:^|[&;])(?:x-(?:amz|goog)-[\w-]+|sig|signature|expires|policy|key-pair-id|awsaccesskeyid"
    r"|googleaccessid|s[et]|sk\w{1,3})=(?P<value>[^&]+)",
    re.IGNORECASE,
)
"""Matches the fields of a signed URL that change when it is signed again."""

_MIN_REMEMBERED_LENGTH = 6
"""A shorter secret would be confused with ordinary words and numbers."""
_remembered: set[str] = set()
"""The secrets that this process was given."""


def is_secret(name: str, value: object) -> bool:
    """Return True if a value is a token, a key or a password. Pure.

    The less a name says, the more the value must look like a secret: any `password` is one, but a
    `token` only if it is no short or ordinary word, and a `key` only if it looks random.

    Args:
        name: The name of a setting, an option or a variable, such as "model.args.token",
            "--api-key" or "HF_TOKEN"; "" if the value has none.
        value: A single value. Only a text or an integer can be a secret.
    """
    if not isinstance(value, str | int) or _NO_VALUE.fullmatch(text := str(value)):
        return False
    if _ISSUED_SECRET.fullmatch(text):
        return True
    if _CERTAIN_PATH.fullmatch(text):  # it names the file that holds the secret
        return False
    table, qualifier, word = _split_name(name)
    is_for_service = bool(_SERVICE_WORD.fullmatch(qualifier or table))
    if _SUBJECT_WORD.fullmatch(word) and not is_for_service:
        return not _AMOUNT_OR_DATA_PATH.fullmatch(text)
    if _PASSWORD_WORD.fullmatch(word):
        return True
    is_token = bool(_TOKEN_WORD.fullmatch(word))
    if not is_token and not _KEY_WORD.fullmatch(word):
        return False
    if is_for_service:
        may_be_column = word == "key" and _DATA_OWNER_WORD.fullmatch(qualifier)
        return not (may_be_column and name.islower() and is_ordinary_word(text))
    is_plain = any(pattern.fullmatch(text) for pattern in (_NUMBER, _AMOUNTS, _PATH, _TEXT_TOKEN))
    if is_plain or _MODELING_WORD.fullmatch(qualifier):
        return False
    if is_token and not qualifier:
        # No service issues a token such as "kmer", but a person may choose such a password.
        is_word = is_ordinary_word(text) or len(text) < _MIN_REMEMBERED_LENGTH
        return not (is_word and name.endswith("token"))
    if is_ordinary_word(text):  # as in --init-token painting, or MONITOR_KEY=val_loss
        return False
    if (is_token or name.isupper()) and len(text) >= 8:
        return True
    return bool(_RANDOM_PART.search(text))


def is_ordinary_word(text: str) -> bool:
    """Return True for a text such as "training" or "val_loss". Pure.

    Even if it is somebody's password, it means something else in most places.
    """
    return bool(_WORDS.fullmatch(text))


def _split_name(name: str) -> tuple[str, str, str]:
    """Return the last word of a name's table, and its own last two words; "" for a missing one."""
    table, _, own = name.rpartition(".")
    words: list[str] = []
    for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", own):
        joined = _JOINED_WORDS.fullmatch(word.lower())
        words += joined.groups() if joined else [word.lower()]
    while words and _TRAILING_WORD.fullmatch(words[-1]):
        words.pop()
    qualifier, word = ["", "", *words][-2:]
    return table.rpartition(".")[2].lstrip("-+").lower(), qualifier, word


def _takes_value(option: str) -> bool:
    """Return True for an option, unless it is named like a switch, as --use-auth-token is."""
    first_word = re.split("[-_]", option.lstrip("-"))[0]
    return option.startswith("-") and "=" not in option and not _SWITCH_WORD.fullmatch(first_word)


def _find_in_text(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each secret in a text. They may overlap."""
    for issued in _ISSUED_SECRET.finditer(text):
        yield issued.span()
    for login in _LOGIN.finditer(text):
        if is_secret("password", login["password"]):
            yield login.span("password")
        if is_secret("key", login["user"]):
            yield login.span("user")
    for url in _URL_QUERY.finditer(text):
        if _SIGNATURE.search(url["query"]):
            start = url.start("query")
            for field in _SIGNING_FIELD.finditer(url["query"]):
                yield start + field.start("value"), start + field.end("value")
    for change in _CHANGED_SETTING.finditer(text):
        for side in ("old", "new"):
            if is_secret(change["name"], change[side]):
                yield change.span(side)
    for named in _NAME.finditer(text):
        if _NAME_HINT.search(named["name"]) and (span := _find_value_after(named)):
            yield span


def _find_value_after(named: re.Match[str]) -> tuple[int, int] | None:
    """Return the position of the value after a name in a text, if it is a secret."""
    found = _VALUE_IN_TEXT.match(named.string, named.end())
    if not found or not found.lastgroup:
        return None
    name, joint, value = named["name"], named["joint"].strip(), found[found.lastgroup]
    if not joint and (not _takes_value(name) or value.startswith("-")):
        return None
    if found.lastgroup == "bare":  # it may be a sentence's next word, or a traceback's source code
        is_prose = joint.endswith(":") and (value.isalpha() or _NUMBER.fullmatch(value))
        if is_prose or value == name or _CODE.fullmatch(value):
            return None
    return found.span(found.lastgroup) if is_secret(name, value) else None


def _find_in_value(name: str, value: str) -> Iterator[tuple[int, int]]:
    """Yield the positions of the secrets in one setting or argument, whose end is known."""
    if is_secret(name, value):
        yield 0, len(value)
        return
    yield from _find_in_text(value)
    start = 0
    while assignment := _ASSIGNMENT.match(value, start):  # as in --set=model.args.token=VALUE
        key, rest = assignment[1], assignment[2]
        is_shell_line = not start and key.isidentifier() and " " in rest
        if not is_shell_line and is_secret(key, rest.strip("\"'")):
            yield assignment.span(2)
        start = assignment.start(2)


def _mask(text: str, spans: Iterator[tuple[int, int]]) -> str:
    parts = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            parts += [text[position:start], MASK]
        position = max(position, end)
    return "".join([*parts, text[position:]])


def redact_text(text: str) -> str:
    """Mask the secrets that a text shows by their names, their formats or a URL. Pure."""
    return _mask(text, _find_in_text(text))


def redact_settings(value: Any, name: str = "") -> Any:
    """Return a copy of a value, or of nested mappings and lists, with its secrets masked. Pure.

    Args:
        value: The settings.
        name: Their dotted name, if they have one.
    """
    if isinstance(value, Mapping):
        # Every entry of a table such as `credentials` is secret, whatever its own name.
        inherits = _PASSWORD_WORD.fullmatch(_split_name(name)[2])
        return {
            key: redact_settings(item, name if inherits else f"{name}.{key}".lstrip("."))
            for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [redact_settings(item, name) for item in value]
    if isinstance(value, str):
        return _mask(value, _find_in_value(name, value))
    return MASK if is_secret(name, value) else value


def redact_arguments(argv: Sequence[str]) -> list[str]:
    """Mask the secrets of a command line, so that a renewed one changes nothing. Pure."""
    redacted = []
    for previous, argument in zip(("", *argv), argv, strict=False):
        is_value = _takes_value(previous) and not argument.startswith("--")
        redacted.append(redact_settings(argument, previous if is_value else ""))
    return redacted


def remember_secrets(value: Any, redacted: Any) -> None:
    """Make `redact_output` mask the secrets of some settings wherever they appear.

    A library's error message may quote a password without saying that it is one.

    Args:
        value: A value, or nested mappings and lists.
        redacted: The same with its secrets masked.
    """
    if value == redacted:
        return
    if isinstance(value, Mapping):
        for key, item in value.items():
            remember_secrets(item, redacted[key])
    elif isinstance(value, list | tuple):
        for item, masked in zip(value, redacted, strict=True):
            remember_secrets(item, masked)
    elif isinstance(value, str):
        pattern = "(.*)".join(map(re.escape, redacted.split(MASK)))
        found = re.fullmatch(pattern, value, re.DOTALL)
        if not found:
            return
        for part in found.groups():
            secret = part.strip("\"'")
            if len(secret) >= _MIN_REMEMBERED_LENGTH and not _NUMBER.fullmatch(secret):
                _remembered.add(secret)


@functools.cache
def find_given_secrets() -> dict[str, str]:
    """Return the values with a secret among this process's arguments and environment variables.

    Each has a name, such as "--token" or "HF_TOKEN", that stays the same if the secret is renewed.
    The secrets are also remembered, except for ordinary words in variables, which the process may
    have inherited without any use for them.
    """
    variables = os.environ.items()
    given = [(name, value, redact_settings(value, name)) for name, value in variables]
    known = set(_remembered)
    for _, value, redacted in given:
        remember_secrets(value, redacted)
    _remembered.difference_update([word for word in _remembered - known if is_ordinary_word(word)])
    arguments = redact_arguments(sys.argv)
    remember_secrets(sys.argv, arguments)
    given += zip(("", *arguments), sys.argv, arguments, strict=False)
    secrets: dict[str, str] = {}
    for name, value, redacted in given:
        if value == redacted:
            continue
        if assignment := re.match(r"([\w.+-]+)=", redacted):
            name, value = assignment[1], value[assignment.end() :]
        elif redacted != MASK:
            name = redacted  # the rest of a URL tells it from others
        while name in secrets:  # an option may be repeated
            name += "+"
        if len(value) >= _MIN_REMEMBERED_LENGTH:
            secrets[name] = value
    return secrets


def split_off_secrets(text: str, key: str) -> list[str]:
    """Split a text into pieces, of which every second one is the name of a given secret.

    Args:
        text: A text that a program will get back from `insert_secrets`.
        key: The name of the text. An ordinary word or a number is a secret only if this says so.
    """
    names = {secret: name for name, secret in find_given_secrets().items() if secret in text}
    if text in names and is_secret(key, text):
        return ["", names[text], ""]
    distinctive = [s for s in names if not is_ordinary_word(s) and not _NUMBER.fullmatch(s)]
    if not distinctive:
        return [text]
    pieces = _compile_search(distinctive).split(text)
    pieces[1::2] = [names[secret] for secret in pieces[1::2]]
    return pieces


def insert_secrets(pieces: Sequence[str]) -> str | None:
    """Undo `split_off_secrets` with the secrets of this process; None if it lacks one."""
    given = find_given_secrets()
    if not given.keys() >= set(pieces[1::2]):
        return None
    return "".join(given[piece] if n % 2 else piece for n, piece in enumerate(pieces))


def _compile_search(secrets: Sequence[str]) -> re.Pattern[str]:
    """Return a pattern for the longest of some secrets, unless it is part of a longer word."""
    choices = "|".join(map(re.escape, sorted(secrets, key=len, reverse=True)))
    return re.compile(rf"(?<![^\W_])({choices})(?![^\W_])")


def redact_given_secrets(text: str, *, keep_words: bool = False) -> str:
    """Mask the secrets of this process's arguments and environment, and the remembered ones.

    Args:
        text: The text.
        keep_words: Leave ordinary words alone, because a program will read the text.
    """
    find_given_secrets()
    found = [secret for secret in _remembered.copy() if secret in text]
    if keep_words:
        found = [secret for secret in found if not is_ordinary_word(secret)]
    return _compile_search(found).sub(MASK, text) if found else text


def redact_output(text: str) -> str:
    """Mask the secrets in a message, also those that only this process knows."""
    return redact_text(redact_given_secrets(text))
