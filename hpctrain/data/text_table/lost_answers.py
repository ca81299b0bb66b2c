"""Checks the rule that the trained tokens give back the answers in a text table's file.

A template may leave out a part of an answer, and a tokenizer may lack a character. The two steps
are checked apart, because decoded tokens would also differ by the tokenizer's normalization.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any

from hpctrain.data.text_table.chat import Conversation, Span

_REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")
_THINK_TAG = re.compile(r"</?[\w:]*think\w*>")
_END_OF_REASONING = re.compile(r"</[\w:]*(?:think|thought|reason)\w*>|\[/THINK\]|<channel\|>")
_FORMATTING = re.compile(r"""\\[nrt]|[\s\\"']""")
"""White space, and the quotes and escapes of JSON."""
_MAX_QUOTED = 40


def describe_lost_part(messages: Conversation, text: str, spans: dict[int, Span]) -> str:
    """Return what is lost of the answers, or "". `spans` places them in `text`, by their index."""
    for index, (start, end) in spans.items():
        message = messages[index]
        if message.get("weight", 1) != 1:
            return f"message {index + 1} has the weight {message['weight']!r}; write 0 or 1"
        written = text[start:end]
        if len(message) == 2 and message["content"] in written:
            continue
        written = _fold(written)
        for key, value in _iter_parts(message, is_last=index == len(messages) - 1):
            if lost := _find_lost(value, written):
                return (
                    f'the chat template leaves "{lost.strip()[:_MAX_QUOTED]}" out of the {key} of '
                    f"message {index + 1}, so the model would not learn it. Remove it from the "
                    "file, or name a tokenizer in data.tokenizer whose chat_template keeps it"
                )
    return ""


def find_lacking_texts(tokenizer: Any, answers: list[str], n_unknown: list[int]) -> dict[int, str]:
    """Return a character or word that the tokenizer lacks, by the index of each answer with one.

    `n_unknown` counts the unknown token among each answer's trained tokens.
    """
    encode = cache(partial(tokenizer.encode, add_special_tokens=False))
    normalizer = tokenizer.is_fast and tokenizer.backend_tokenizer.normalizer
    # A tokenizer without an unknown token leaves such characters out.
    used = set("".join(answers)) if tokenizer.is_fast else set()
    dropped = {
        sign
        for sign in used
        if (normalizer.normalize_str(sign) if normalizer else sign).replace("▁", "").strip()
        and not tokenizer.decode(encode(sign)).strip()
    }
    added = re.compile("|".join(map(re.escape, tokenizer.get_added_vocab() if dropped else ())))
    unknown = tokenizer.unk_token
    unknown_id = tokenizer.unk_token_id
    lacking = {}
    for index, answer in enumerate(answers):
        if dropped and (left_out := dropped.intersection(added.sub("", answer))):
            lacking[index] = min(left_out)
        # The text may spell the unknown token, which for GPT-2 is also the end token.
        elif n_unknown[index] and n_unknown[index] > answer.count(unknown):
            words = answer.replace(unknown, " ").split()
            word = next((word for word in words if unknown_id in encode(word)), "")
            signs = [sign for sign in word if unknown_id in encode(sign)]
            lacking[index] = signs[0] if 0 < len(signs) < len(word) else word
    return {index: text for index, text in lacking.items() if text}


def _iter_parts(message: dict[str, Any], *, is_last: bool) -> Iterator[tuple[str, Any]]:
    """Yield the parts of an answer to be learned, by key. Earlier ones may lose their reasoning."""
    content = message["content"] if is_last else _END_OF_REASONING.split(message["content"])[-1]
    # The generation prompt may hold the opening tag, and a template may have tags of its own.
    yield "content", _THINK_TAG.split(content)
    if is_last:
        yield from ((key, message.get(key)) for key in _REASONING_KEYS)
    for key in "tool_calls", "function_call":
        given = message.get(key)
        calls = given if isinstance(given, list) else [given]
        for call in calls:
            if isinstance(call, dict):  # Its type and its id are not the model's to write.
                call = call.get("function", call)
                call = [call.get("name"), call.get("arguments")]
            yield key, call


def _find_lost(value: Any, written: str) -> str:
    """Return the first text or number in JSON data that the folded text lacks, or ""."""
    if isinstance(value, dict | list):
        parts = value.values() if isinstance(value, dict) else value
        return next(filter(None, (_find_lost(part, written) for part in parts)), "")
    if value is None or _fold(str(value)) in written:
        return ""
    with suppress(ValueError):  # A template may write arguments that are JSON text in its own way.
        if isinstance(value, str) and value.lstrip().startswith("{"):
            return _find_lost(json.loads(value), written)
    return str(value)


def _fold(text: str) -> str:
    return _FORMATTING.sub("", text.casefold())
