"""Turns the rows of a text table into tokens, for training and for `hpctrain predict`."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.text_table.chat import ChatRenderer, Span, list_answers
from hpctrain.data.text_table.lost_answers import describe_lost_part, find_lacking_texts
from hpctrain.data.text_table.rows import raise_for_row, read_conversations, read_texts
from hpctrain.data.text_table.samples import TokenRows
from hpctrain.data.text_table.text_format import TextFormat
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.data.config import TextTable

_CALL_CHARACTERS = 1 << 20
"""The text per tokenizer call. A tokenizer needs about 100 times that much memory."""


class TextEncoder:
    """Tokenizes DataFrames from `rows.iter_frames` that have no empty cells. Local.

    It refuses a row whose answer the chat template shortens, unless the run `is_resumed`.
    """

    def __init__(
        self, config: TextTable, tokenizer: Any, form: TextFormat, *, is_resumed: bool = False
    ) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._form = form
        self._dtype = np.min_scalar_type(max(tokenizer.get_vocab().values()))
        self._is_resumed = is_resumed
        self.lacking: list[tuple[Path, int, str]] = []
        """The file and row of each answer with a text that the tokenizer lacks, and that text."""

    def encode(self, path: Path, frame: Any) -> tuple[TokenRows, np.ndarray]:
        """Return the tokens of rows with their answers, and (N,) True for each row that was cut.

        A conversation is cut at its end, so that no answer is learned for a mutilated question.

        Raises:
            DataError: A cell is unusable, or the chat template rejects a conversation.
        """
        if self._form.job == "chat":
            return self._encode_conversations(path, frame)
        columns = read_texts(self._config, path, frame)
        if self._form.job == "classification":
            return self._tokenize(*columns)
        prompts, is_cut_N = self._tokenize(columns[0])
        tokenizer = self._tokenizer
        texts = columns[1]
        adds_no_end = self._call(text_target="")["input_ids"] in ([], [tokenizer.bos_token_id])
        if adds_no_end and tokenizer.eos_token and not self._form.has_earlier_rules:
            texts = [text.removesuffix(tokenizer.eos_token) + tokenizer.eos_token for text in texts]
        answers, is_answer_cut_N = self._tokenize(texts, as_target=True)
        rows = prompts.followed_by(answers)
        self._note_lacking(path, frame, rows, texts)
        return rows, is_cut_N | is_answer_cut_N

    def encode_inputs(self, path: Path, frame: Any) -> tuple[TokenRows, np.ndarray]:
        """Like `encode`, for rows without targets; it reads the columns `config.input_columns`.

        A conversation loses its last answer, and ends where the model begins to write.
        """
        frame = frame[self._config.input_columns]
        if self._form.job != "chat":
            return self._tokenize(*read_texts(self._config, path, frame))
        texts = []
        conversations = read_conversations(self._config, path, frame)
        for row, messages in zip(frame.index, conversations, strict=True):
            asked = messages[:-1] if messages[-1]["role"] == "assistant" else messages
            try:
                texts.append(self._chat.render_prompt(asked))
            except Exception as error:  # noqa: BLE001 - a template is a program
                raise_for_row(path, row, f"the chat template fails: {error}")
        return self._tokenize_chats(texts, [[]] * len(texts))

    @cached_property
    def _chat(self) -> ChatRenderer:
        try:
            return ChatRenderer(self._tokenizer, marks_questions=not self._form.has_earlier_rules)
        except Exception as error:
            raise ConfigError(
                f"the tokenizer's chat template fails on a question and an answer: {error}"
            ) from error

    def _encode_conversations(self, path: Path, frame: Any) -> tuple[TokenRows, np.ndarray]:
        conversations = read_conversations(self._config, path, frame)
        chat = self._chat
        try:
            texts, spans = zip(*chat.render(conversations), strict=True)
        except Exception:
            for row, messages in zip(frame.index, conversations, strict=True):
                try:
                    chat.render([messages])
                except Exception as error:  # noqa: BLE001 - a template is a program
                    raise_for_row(path, row, f"the chat template fails: {error}")
            raise
        trained = []
        answers = []
        for row, messages, text, places in zip(
            frame.index, conversations, texts, spans, strict=True
        ):
            turns = dict(zip(list_answers(messages), places, strict=True))
            if not self._form.has_earlier_rules:
                turns = {n: span for n, span in turns.items() if messages[n].get("weight") != 0}
            if not self._is_resumed and (problem := describe_lost_part(messages, text, turns)):
                raise_for_row(path, row, problem)
            trained.append(list(turns.values()))
            answers.append(" ".join(text[start:end] for start, end in turns.values()))
        rows, is_cut_N = self._tokenize_chats(list(texts), trained)
        self._note_lacking(path, frame, rows, answers)
        return rows, is_cut_N

    def _note_lacking(self, path: Path, frame: Any, rows: TokenRows, answers: list[str]) -> None:
        is_unknown_T = rows.marks_T & (rows.tokens_T == self._tokenizer.unk_token_id)
        n_unknown = replace(rows, marks_T=is_unknown_T).count_marks().tolist()
        lacking = find_lacking_texts(self._tokenizer, answers, n_unknown)
        self.lacking += [(path, frame.index[index], text) for index, text in lacking.items()]

    def _tokenize_chats(
        self, texts: list[str], spans: Sequence[list[Span]]
    ) -> tuple[TokenRows, np.ndarray]:
        """Tokenize rendered conversations, and mark the tokens of their answers."""
        limit = self._form.max_tokens
        parts = []
        is_cut = []
        for batch in _split_by_size(texts):
            encoded = self._call(texts[batch], add_special_tokens=False)
            is_cut += [len(ids) > limit for ids in encoded["input_ids"]]
            rows = self._to_rows([ids[:limit] for ids in encoded["input_ids"]])
            encodings = encoded.encodings or [None] * len(rows)
            starts = rows.starts_N.tolist()
            for index, (text, answers) in enumerate(zip(texts[batch], spans[batch], strict=True)):
                marks_T = rows.marks_T[starts[index] : starts[index + 1]]
                for span in answers:
                    first, end = self._find_tokens(encodings[index], text, span)
                    marks_T[max(first, 1) : end] = 1  # No token predicts the first one.
            parts.append(rows)
        return TokenRows.join(parts), np.array(is_cut)

    def _find_tokens(self, encoding: Any, text: str, span: Span) -> Span:
        """Return the range of the tokens that overlap a range of characters."""
        start, end = span
        if encoding is None:  # A tokenizer that is written in Python gives no offsets.
            heads = (text[:start], text[:end])
            first, last = map(len, self._call(list(heads), add_special_tokens=False)["input_ids"])
            return first, last
        tokens = range(len(encoding))
        locate = encoding.token_to_chars
        first = bisect_right(tokens, start, key=lambda token: locate(token)[1])
        return first, bisect_left(tokens, end, first, key=lambda token: locate(token)[0])

    def _tokenize(
        self, texts: list[str], pairs: list[str] | None = None, *, as_target: bool = False
    ) -> tuple[TokenRows, np.ndarray]:
        """Tokenize texts or pairs. The tokenizer cuts them, and keeps its special tokens."""
        limit = self._form.max_tokens
        has_types = self._form.has_token_types
        parts = []
        is_cut = []
        for batch in _split_by_size(texts, pairs):
            given: dict[str, Any] = {"text_target" if as_target else "text": texts[batch]}
            if pairs:
                given["text_pair"] = pairs[batch]
            encoded = self._call(**given, max_length=limit, has_types=has_types)
            ids = encoded["input_ids"]
            parts.append(self._to_rows(ids, encoded["token_type_ids"] if has_types else None))
            for index, row in enumerate(ids):
                if len(row) < limit:
                    is_cut.append(False)
                elif encoded.encodings:
                    is_cut.append(bool(encoded.encodings[index].overflowing))
                else:
                    whole = self._call(**{key: cells[index] for key, cells in given.items()})
                    is_cut.append(len(whole["input_ids"]) > limit)
        return TokenRows.join(parts), np.array(is_cut)

    def _call(
        self, *texts: Any, max_length: int | None = None, has_types: bool = False, **options: Any
    ) -> Any:
        return self._tokenizer(
            *texts,
            truncation=max_length is not None,
            max_length=max_length,
            return_attention_mask=False,
            return_token_type_ids=has_types,
            verbose=False,
            **options,
        )

    def _to_rows(self, ids: list[list[int]], types: list[list[int]] | None = None) -> TokenRows:
        starts_N = np.cumsum([0, *map(len, ids)])
        tokens_T = np.fromiter(chain.from_iterable(ids), self._dtype, starts_N[-1])
        if types is None:
            return TokenRows(tokens_T, np.zeros(len(tokens_T), np.uint8), starts_N)
        return TokenRows(tokens_T, np.fromiter(chain.from_iterable(types), np.uint8), starts_N)


def _split_by_size(texts: list[str], pairs: list[str] | None = None) -> list[slice]:
    """Divide rows into ranges of about `_CALL_CHARACTERS`."""
    sizes_N = sum(np.fromiter(map(len, cells), np.int64) for cells in (texts, pairs) if cells)
    _, starts = np.unique(np.cumsum(sizes_N) // _CALL_CHARACTERS, return_index=True)
    return list(map(slice, starts.tolist(), [*starts[1:].tolist(), len(texts)]))
