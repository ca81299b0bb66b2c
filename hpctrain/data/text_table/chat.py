"""Writes conversations with a tokenizer's chat template, and finds the answers in the result.

Few templates mark the answers themselves. An answer reaches from where generation would begin to
the token that ends the assistant's turn.
"""

from __future__ import annotations

import re
from functools import cached_property
from itertools import accumulate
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
_NUMBERED_MARK = re.compile(rf"{_OPEN}(\d+){_CLOSE}")
_BEGUN_TAG = re.compile(r"<[^<>\s]*\Z")


class ChatRenderer:
    """Applies a tokenizer's chat template, after a short trial has shown where answers end.

    Without `marks_questions`, it finds the answers as for `TextFormat.has_earlier_rules`.
    """

    def __init__(self, tokenizer: Any, *, marks_questions: bool = True) -> None:
        self._tokenizer = tokenizer
        self._marks_questions = marks_questions
        question = [{"role": "user", "content": "Hello"}]
        prompt = self.render_prompt(question)
        self._trial = [*question, {"role": "assistant", "content": _OPEN}]
        [trial] = self._render([self._trial])
        head, _, tail = trial.partition(_OPEN)
        self.lead = head[len(commonprefix([prompt, head])) :]
        """What the template writes between the generation prompt and an answer."""
        added = tokenizer.added_tokens_decoder.values()
        specials = {*tokenizer.all_special_tokens, *(t.content for t in added if t.special)}
        any_special = "|".join(map(re.escape, sorted(specials, key=len, reverse=True)))
        self._special = re.compile(any_special)
        first_special = self._special.search(tail)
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
        """Find the answers by rendering what precedes each. This covers tool calls and thoughts.

        If the place of the message before an answer is known, only the first and the latest
        exchange are rendered, so that the time is linear in the conversation's length.
        """
        [text] = self._render([messages])
        answers = list_answers(messages)
        places = self._locate_questions(messages, text)
        spans = []
        end = 0
        for previous, index in zip(answers[:1] + answers, answers, strict=False):
            if index - 1 in places:
                context = messages[: answers[0]] + messages[previous:index]
                context[-1] = _mark_question(context[-1], index - 1)
            else:
                context = messages[:index]
            offset = places.get(index - 1, 0)
            rest = text[offset : places.get(index + 1)]
            if index + 1 in places:
                rest = rest.removesuffix(messages[index + 1]["content"].strip())
            prompt = self.render_prompt(context).rpartition(_CLOSE)[2] if index else ""
            if not index and 1 in places:  # A system prompt may precede a greeting.
                prompt = self._render([[self._trial[-1], messages[1]]])[0].partition(_OPEN)[0]
            shared = commonprefix([prompt, rest])
            # The "<" of a prompt's "<think>" may match that of an answer's "<b>".
            start = len(_BEGUN_TAG.sub("", shared) if offset else shared)
            if offset + start < end:
                raise ValueError("it rewrites earlier turns, so the answers cannot be found")
            turns = [*context, messages[index]]
            end = offset + self._find_end(turns, rest, start, is_followed=index + 1 in places)
            spans.append((offset + start, end))
        return text, spans

    def _locate_questions(self, messages: Conversation, text: str) -> dict[int, int]:
        """Return where in `text` the content of each user's or tool's message ends, by index."""
        unmarked = ("assistant", "system")  # A template may move or edit a system message.
        marked = [
            m if m["role"] in unmarked else _mark_question(m, n) for n, m in enumerate(messages)
        ]
        pieces = _NUMBERED_MARK.split(self._render([marked])[0])
        indices = list(map(int, pieces[1::2]))
        is_in_order = indices == sorted(set(indices))
        if not (self._marks_questions and is_in_order and "".join(pieces[::2]) == text):
            return {}
        return dict(zip(indices, accumulate(map(len, pieces[::2])), strict=False))

    def _find_end(self, turns: Conversation, rest: str, start: int, *, is_followed: bool) -> int:
        """Return where the last of the turns ends in `rest`, the text since its question's mark.

        If it `is_followed`, then `rest` ends before the content of the next message.
        """
        found = rest.find(self.ending, start)
        if found >= 0 and self.ending not in turns[-1]["content"]:  # "" is in every content.
            return found + len(self.ending)
        so_far = self._render([turns])[0].rpartition(_CLOSE)[2].rstrip()
        end = len(commonprefix([so_far, rest]))
        if not is_followed or (self.ending and end == len(so_far)):
            return end
        # An earlier answer may lose its reasoning, and end with another token than the last.
        endings = self._special.findall(so_far)[-1:] + self._earlier_ending
        specials = list(self._special.finditer(rest, start))
        # Without such a token, the one that opens the next turn stops the model.
        specials = [match for match in specials if match[0] in endings] or specials
        return max(end, specials[-1].end()) if specials else end

    @cached_property
    def _earlier_ending(self) -> list[str]:
        """The first special token after an answer that a question follows, if there is one."""
        [trial] = self._render([[*self._trial, {"role": "user", "content": _CLOSE}]])
        return self._special.findall(trial.partition(_OPEN)[2].partition(_CLOSE)[0])[:1]


def list_answers(messages: Conversation) -> list[int]:
    """Return the indices of the assistant's messages."""
    return [index for index, message in enumerate(messages) if message["role"] == "assistant"]


def _mark_question(message: dict[str, Any], index: int) -> dict[str, Any]:
    """Put a mark with its index after the content of a message that is no answer."""
    content = message["content"]
    core = content.rstrip()  # A template may strip the white space.
    return message | {"content": f"{core}{_OPEN}{index}{_CLOSE}{content[len(core) :]}"}


def _mark_answer(message: dict[str, Any]) -> dict[str, Any]:
    """Put marks around an answer that is a plain text, and return other messages unchanged."""
    content = message["content"]
    # A template may strip white space or thoughts, which a mark in front would hide from it.
    is_plain = len(message) == 2 and not content[:1].isspace() and "</think>" not in content
    if message["role"] != "assistant" or not is_plain:
        return message
    core = content.rstrip()
    return {"role": "assistant", "content": _OPEN + core + _CLOSE + content[len(core) :]}
