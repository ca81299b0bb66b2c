"""Stores tokenized rows without padding, and pads each batch to its longest row."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import torch

from hpctrain.data.loading.named_items import IGNORED_LABEL
from hpctrain.data.loading.nested_batch import NestedBatch

if TYPE_CHECKING:
    from hpctrain.data.text_table.text_format import TextFormat


@dataclass(frozen=True)
class TokenRows:
    """The tokens of N rows, one row after the other."""

    tokens_T: np.ndarray
    marks_T: np.ndarray
    """For a classifier, each token's type. Otherwise it is 1 for the tokens of an answer."""
    starts_N: np.ndarray
    """The position of each row's first token, and then the number of all tokens."""

    def __len__(self) -> int:
        return len(self.starts_N) - 1

    @property
    def lengths_N(self) -> np.ndarray:
        """The number of tokens in each row."""
        return np.diff(self.starts_N)

    @classmethod
    def join(cls, parts: Sequence[TokenRows]) -> TokenRows:
        """Return the rows of all parts."""
        return cls(
            np.concatenate([part.tokens_T for part in parts]),
            np.concatenate([part.marks_T for part in parts]),
            np.concatenate([[0], *(part.lengths_N for part in parts)]).cumsum(),
        )

    def take(self, indices: np.ndarray) -> TokenRows:
        """Return a copy of some rows."""
        indices = indices.astype(np.int64)
        lengths_B = self.starts_N[indices + 1] - self.starts_N[indices]
        starts_B = np.concatenate([[0], lengths_B.cumsum()])
        shifts_T = np.repeat(self.starts_N[indices] - starts_B[:-1], lengths_B)
        places_T = np.arange(starts_B[-1]) + shifts_T
        return TokenRows(self.tokens_T[places_T], self.marks_T[places_T], starts_B)

    def followed_by(self, answers: TokenRows) -> TokenRows:
        """Return the rows with an answer appended to each."""
        marked = TokenRows(answers.tokens_T, np.ones_like(answers.marks_T), answers.starts_N)
        in_turns = np.arange(2 * len(self)).reshape(2, -1).T.ravel()
        both = TokenRows.join([self, marked]).take(in_turns)
        return TokenRows(both.tokens_T, both.marks_T, both.starts_N[::2])

    def count_marks(self) -> np.ndarray:
        """Return the sum of each row's marks."""
        return np.diff(np.concatenate([[0], self.marks_T.cumsum(dtype=np.int64)])[self.starts_N])

    def to_model_inputs(
        self, form: TextFormat, *, for_generate: bool = False
    ) -> dict[str, torch.Tensor]:
        """Return the rows as a model's arguments (N, longest row), with `labels` for answers.

        `for_generate` pads a decoder's prompts on the left, so that it can continue them all.
        """
        left = form.pads_left or (for_generate and form.job == "chat")
        tokens_T = self.tokens_T.astype(np.int64)
        prompt_T = tokens_T
        lengths_N = self.lengths_N
        inputs = {}
        if form.has_token_types:
            inputs["token_type_ids"] = _pad(self.marks_T, lengths_N, 0, left)
        elif form.job == "chat" and not for_generate:
            labels_T = np.where(self.marks_T, tokens_T, IGNORED_LABEL)
            inputs["labels"] = _pad(labels_T, lengths_N, IGNORED_LABEL)
        elif form.job == "text_to_text" and not for_generate:
            answer_lengths_N = self.count_marks()
            inputs["labels"] = _pad(tokens_T[self.marks_T == 1], answer_lengths_N, IGNORED_LABEL)
            prompt_T = tokens_T[self.marks_T == 0]
            lengths_N = lengths_N - answer_lengths_N
        return {
            "input_ids": _pad(prompt_T, lengths_N, form.pad_token_id, left),
            "attention_mask": _pad(np.ones_like(prompt_T), lengths_N, 0, left),
            **inputs,
        }


def _pad(
    values_T: np.ndarray, lengths_N: np.ndarray, fill: int, left: bool = False
) -> torch.Tensor:
    is_filled_NL = np.arange(lengths_N.max()) < lengths_N[:, None]
    padded_NL = np.full(is_filled_NL.shape, fill, np.int64)
    padded_NL[is_filled_NL[:, ::-1] if left else is_filled_NL] = values_T
    return torch.from_numpy(padded_NL)


@dataclass(frozen=True)
class TextSamples:
    """The training or validation rows of a text table; it implements the `Samples` protocol."""

    rows: TokenRows
    targets_N: np.ndarray
    """(N,) classes, (N, outputs) values, or (N, 0) if the targets are answers."""
    form: TextFormat
    is_opaque: ClassVar[bool] = True
    """Makes the loader read, and so pad, each micro-batch by itself."""

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def nbytes(self) -> int:
        """Memory used by the tokens and targets, in bytes."""
        return int(sum(array.nbytes for array in (self.targets_N, *vars(self.rows).values())))

    def batch(self, indices: np.ndarray, epoch: int) -> tuple[NestedBatch, NestedBatch]:
        inputs = self.rows.take(indices).to_model_inputs(self.form)
        if self.form.job == "classification":
            labels = torch.from_numpy(self.targets_N[indices])
            inputs["labels"] = labels.squeeze(1) if labels.ndim == 2 else labels
        return NestedBatch(inputs, len(indices)), NestedBatch(None, len(indices))

    def labels(self) -> np.ndarray | None:
        return self.targets_N if self.targets_N.ndim == 1 else None

    def sort_by_length(self, batches: list[np.ndarray]) -> list[np.ndarray]:
        """Regroup batches of indices, so that each holds rows of similar length."""
        indices = np.concatenate(batches).astype(np.int64)
        order = np.argsort(self.rows.lengths_N[indices], kind="stable")
        return np.split(
            indices[order], np.cumsum([len(batch) for batch in batches[:-1]], dtype=int)
        )
