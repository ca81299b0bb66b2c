"""Writes conversations with a tokenizer's chat template, and finds the answers in the result.

Few templates mark the answers themselves. An answer reaches from where generation would begin to
the token that ends the assistant's turn.
"""

from __future__ import annotations

import re
from os.path import commonprefix
from typing import Any

Conversation = list[dict[str, Any]]
Span = tuple[int, int]
"""The first character of an answer, and the one after its last."""

PLAIN_TEMPLATE = (
    "{{ bos_token if bos_token and bos_token != eos_token else '' }}"
    "{% for message in messages %}"
    "{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' else '\\n' }}"
    "{% endfor %}"
    "{{ 'Assistant:' if add_generation_prompt else '' }}"
)
"""The chat template for a tokenizer that has none."""

# Unicode reserves these two characters for a program's internal use.
_OPEN = "\ufdd0"
_CLOSE = "\ufdd1"
_MARKS = re.compile(f"[{_OPEN}{_CLOSE}]")


class ChatRenderer:
    """Applies a tokenizer's chat template, after a short trial has shown where answers end."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        question = [{"role": "user", "content": "Hello"}]
        prompt = self.render_prompt(question)
        [trial] = self._render([[*question, {"role": "assistant", "content": _OPEN}]])
        head, _, tail = trial.partition(_OPEN)
        self.lead = head[len(commonprefix([prompt, head])) :]
        """What the template writes between the generation prompt and an answer."""
        added = tokenizer.added_tokens_decoder.values()
        specials = {*tokenizer.all_special_tokens, *(t.content for t in added if t.special)}
        any_special = "|".join(map(re.escape, sorted(specials, key=len, reverse=True)))
        first_special = re.search(any_special, tail)
        self.ending = (tail[: first_special.end()] if first_special else tail).strip()
        """The text that ends an answer, usually one token; "" if the template writes none."""
        endings = filter(None, (re.escape(self.ending), any_special))
        self._after_answer = re.compile(rf"\s*(?:{'|'.join(endings)})")

    def render_prompt(self, conversation: Conversation) -> str:
        """Return the text after which the model writes its next answer."""
        return self._render([conversation], add_generation_prompt=True)[0]

    def render(self, conversations: list[Conversation]) -> list[tuple[str, list[Span]]]:
        """Return the text of each conversation, and the places of its answers."""
        marked = [[_mark_answer(message) for message in messages] for messages in conversations]
        results = []
        for messages, marked_text in zip(conversations, self._render(marked), strict=True):
            text, spans = self._read_marks(messages, marked_text) or self._compare_turns(messages)
            if not self.ending and messages[-1]["role"] == "assistant":
                # Without an end token, the model would never learn to stop.
                text += self._tokenizer.eos_token or ""
                spans[-1] = (spans[-1][0], len(text))
            results.append((text, spans))
        return results

    def _render(self, conversations: list[Conversation], **options: bool) -> list[str]:
        return list(self._tokenizer.apply_chat_template(conversations, tokenize=False, **options))

    def _read_marks(self, messages: Conversation, marked: str) -> tuple[str, list[Span]] | None:
        """Find the answers by their marks; return None unless the template has simply copied them.

        This is the quick way, because the conversation is rendered only once.
        """
        answers = [message for message in messages if message["role"] == "assistant"]
        pieces = _MARKS.split(marked)
        if self.lead.strip() or len(pieces) != 2 * len(answers) + 1:
            return None
        text = "".join(pieces)
        spans = []
        end = 0
        for answer, before, inside in zip(answers, pieces[::2], pieces[1::2], strict=False):
            if inside != answer["content"].rstrip():
                return None
            start = end + len(before)
            end = start + len(inside)
            ending = self._after_answer.match(text, end)
            lead = len(self.lead) if before.endswith(self.lead) else 0
            spans.append((start - lead, ending.end() if ending else end))
        return text, spans

    def _compare_turns(self, messages: Conversation) -> tuple[str, list[Span]]:
        """Find the answers by rendering what precedes each. This covers tool calls and thoughts."""
        [text] = self._render([messages])
        spans = []
        end = 0
        for index, message in enumerate(messages):
            if message["role"] != "assistant":
                continue
            prompt = self.render_prompt(messages[:index]) if index else ""
            start = len(commonprefix([prompt, text]))
            if start < end:
                raise ValueError("it rewrites earlier turns, so the answers cannot be found")
            end = text.find(self.ending, start) + len(self.ending)
            if not self.ending or end <= start or self.ending in message["content"]:
                [so_far] = self._render([messages[: index + 1]])
                end = len(commonprefix([so_far.rstrip(), text]))
            spans.append((start, end))
        return text, spans


def _mark_answer(message: dict[str, Any]) -> dict[str, Any]:
    """Put marks around an answer that is a plain text, and return other messages unchanged."""
    content = message["content"]
    # A template may strip white space or thoughts, which a mark in front would hide from it.
    is_plain = len(message) == 2 and not content[:1].isspace() and "</think>" not in content
    if message["role"] != "assistant" or not is_plain:
        return message
    core = content.rstrip()
    return {"role": "assistant", "content": _OPEN + core + _CLOSE + content[len(core) :]}
