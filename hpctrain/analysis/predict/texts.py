"""Reads new texts for a run on a text table, and classifies or answers them in batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpctrain.analysis.predict.inputs import InputBatch, copy_columns, join_tables
from hpctrain.analysis.predict.trained_model import TrainedModel
from hpctrain.config.toml_read import iter_strings
from hpctrain.data.config import TextTable
from hpctrain.data.file_patterns import list_matches
from hpctrain.data.sources.csv_sniffer import choose_encoding
from hpctrain.data.text_table import rows
from hpctrain.data.text_table.chat import ChatRenderer
from hpctrain.data.text_table.encoder import TextEncoder
from hpctrain.data.text_table.samples import TokenRows
from hpctrain.data.text_table.text_format import NO_LIMIT, TextFormat, prepare_tokenizer
from hpctrain.errors import ConfigError, DataError, UsageError, warn_user
from hpctrain.models.hugging_face import unwrap_peft
from hpctrain.models.text_models import add_stop_tokens, drop_decoding_rules
from hpctrain.runs.hf_model_files import PRETRAINED_DIR

DEFAULT_NEW_TOKENS = 256
"""The default limit of an answer, which is also that of `transformers.pipeline`."""
_WINDOW_ROWS = 512
"""The rows that are sorted by length, so that a pass needs little padding."""
_PASS_TOKENS = 16_384
"""The most tokens in one pass of the model, with padding and answers."""
_ROWS_PER_TRAINED_ROW = 8
"""The rows that fit in the memory of one in training, which keeps at least 16 vectors for each
token and layer. A prediction keeps at most the key and the value.
"""


class TextPredictor:
    """Applies the tokenizer and the model of a run with data.kind = "text_table"."""

    def __init__(self, folder: Path, model: TrainedModel, max_new_tokens: int | None) -> None:
        run = model.run
        assert isinstance(run.data, TextTable)
        self._config = run.data
        self._module: Any = model.module
        self._max_rows = model.batch_size
        if run.evaluate.has_default_batch and not run.train.recompute:
            self._max_rows = min(run.evaluate.batch, _ROWS_PER_TRAINED_ROW * model.batch_size)
        self._max_new_tokens = max_new_tokens or DEFAULT_NEW_TOKENS
        self._tokenizer, self._form = prepare_tokenizer(
            run.data,
            run.model.kind,
            getattr(run.model, "args", {}),
            TextFormat(**model.data.fields),
            folder / PRETRAINED_DIR,
        )
        self.generates = self._form.job != "classification"
        """True if the predictions are answers, and False if they are classes or numbers."""
        if self.generates and not hasattr(self._module, "generate"):
            raise UsageError(
                f"{type(self._module).__name__} has no method generate, so it cannot write "
                "answers; in Python, hpctrain.load(RUN) returns the model"
            )
        drop_decoding_rules(self._module)
        self._lead = ""
        if self._form.job == "chat":
            add_stop_tokens(unwrap_peft(self._module), self._tokenizer)
            self._lead = ChatRenderer(self._tokenizer).lead.strip()
        self._n_cut_texts = 0
        self._n_cut_answers = 0

    def read(self, path: Path, keep: Sequence[str]) -> Iterator[InputBatch]:
        """Yield the tokens of a table's rows, or of a .txt file's lines.

        Raises:
            DataError: A column is missing, a cell is unusable, or a prompt is too long.
        """
        if not list_matches(path):
            raise DataError(f"{path}: there is no such file or folder")
        yield from join_tables(path, lambda table: self._read_file(table, keep))
        if self._n_cut_texts:
            warn_user(
                f"warning: {self._n_cut_texts:,} of the texts were cut to "
                f"{self._form.max_tokens:,} tokens, as in training"
            )
        if self._n_cut_answers:
            warn_user(
                f"warning: {self._n_cut_answers:,} of the answers were cut at the model's limit, "
                f"or after {self._max_new_tokens:,} tokens; --max-new-tokens allows more"
            )

    def _read_file(self, path: Path, keep: Sequence[str]) -> Iterator[InputBatch]:
        config = self._config
        if not keep and _holds_lines(path, config):
            if not config.inputs:  # Each line is a whole prompt.
                columns = {"messages": "", "system": "", "prompt": config.input_columns[-1]}
                config = config.model_copy(update=columns)
            frames = _iter_lines(path, config)
        else:
            frames = _iter_table(path, config, keep)
        encoder = TextEncoder(config, self._tokenizer, self._form)
        for frame in frames:
            for start in range(0, len(frame), _WINDOW_ROWS):
                yield self._encode(encoder, config, path, frame[start : start + _WINDOW_ROWS], keep)

    def _encode(
        self, encoder: TextEncoder, config: TextTable, path: Path, frame: Any, keep: Sequence[str]
    ) -> InputBatch:
        empty = rows.find_empty_cells(config, frame[config.input_columns])
        if not config.drop_empty:
            remedy = "with --set data.drop_empty=true, such rows get no prediction"
            rows.refuse_empty_cells(path, empty, remedy)
        is_empty_N = empty.any(axis=1).to_numpy()
        filled = frame[~is_empty_N]
        tokens = None
        if len(filled):
            tokens, is_cut_N = encoder.encode_inputs(path, filled)
            self._n_cut_texts += int(is_cut_N.sum())
            # A cut prompt has lost the place where its answer begins.
            if self._form.job == "chat":
                is_cut_N |= self._count_new_tokens(tokens.lengths_N) < 1
                if is_cut_N.any():
                    rows.raise_for_row(
                        path,
                        filled.index[is_cut_N][0],
                        f"the prompt leaves no room for an answer in {self._form.max_tokens:,} "
                        "tokens. Shorten it, or if the model takes more, add "
                        "--set data.max_tokens=N",
                    )
        unusable = set(np.flatnonzero(is_empty_N).tolist())
        kept = copy_columns(path, frame, list(keep))
        return InputBatch(frame.index.tolist(), torch.empty(0), unusable, kept, tokens=tokens)

    @torch.no_grad()
    def compute_logits(self, batch: InputBatch, n_outputs: int, device: str) -> Tensor:
        """Return a classifier's outputs (B, n_outputs), with zeros for the unusable rows."""
        passes = []
        for positions, inputs, _ in self._iter_passes(batch, device):
            passes.append((positions, self._module(**inputs)["logits"].double().cpu()))
        width = passes[0][1].shape[1] if passes else n_outputs
        logits_BD = torch.zeros(len(batch.keys), width, dtype=torch.float64)
        for positions, logits in passes:
            logits_BD[positions] = logits
        return logits_BD

    def generate(self, batch: InputBatch, device: str) -> np.ndarray:
        """Return the answers (B,) as texts. Nothing is sampled, so they are always the same."""
        answers_B = np.full(len(batch.keys), "", object)
        stop_tokens = np.ravel(self._module.generation_config.eos_token_id).tolist()
        # Other special tokens, such as <think> or T5's sentinels, are a part of the answer.
        frame = {self._form.pad_token_id}
        if self._form.job == "text_to_text":  # a start token or the code of the language
            frame.update(self._tokenizer(text_target="")["input_ids"])
            frame.add(self._module.generation_config.forced_bos_token_id)
        for positions, inputs, n_new in self._iter_passes(batch, device):
            outputs = self._module.generate(
                **inputs,
                max_new_tokens=n_new,
                do_sample=False,
                num_return_sequences=1,
                return_dict_in_generate=False,
                pad_token_id=self._form.pad_token_id,
            )
            # A decoder repeats the prompt, and an encoder-decoder model writes a start token.
            start = inputs["input_ids"].shape[1] if self._form.job == "chat" else 1
            for position, ids in zip(positions, outputs[:, start:].tolist(), strict=True):
                end = next((n for n, token in enumerate(ids) if token in stop_tokens), None)
                self._n_cut_answers += end is None
                text = self._tokenizer.decode([token for token in ids[:end] if token not in frame])
                answers_B[position] = text.strip().removeprefix(self._lead).lstrip()
        return answers_B

    def _iter_passes(
        self, batch: InputBatch, device: str
    ) -> Iterator[tuple[list[int], dict[str, Tensor], int]]:
        """Yield rows of similar length: their positions, model inputs and limit of new tokens."""
        tokens: TokenRows | None = batch.tokens
        if tokens is None:
            return
        usable_N = np.setdiff1d(np.arange(len(batch.keys)), list(batch.unusable))
        lengths_N = tokens.lengths_N
        new_N = self._count_new_tokens(lengths_N)
        longest_first = np.argsort(-lengths_N, kind="stable").tolist()
        # One call of `generate` has a single limit.
        for n_new, group in groupby(longest_first, new_N.__getitem__):
            waiting = list(group)
            while waiting:
                n_rows = np.clip(_PASS_TOKENS // (lengths_N[waiting[0]] + n_new), 1, self._max_rows)
                indices, waiting = np.array(waiting[:n_rows]), waiting[n_rows:]
                inputs = tokens.take(indices).to_model_inputs(self._form, for_generate=True)
                on_device = {name: value.to(device) for name, value in inputs.items()}
                yield usable_N[indices].tolist(), on_device, int(n_new)

    def _count_new_tokens(self, lengths_N: np.ndarray) -> np.ndarray:
        """Return how many tokens the model may write after prompts of these lengths."""
        if not self.generates:
            return np.zeros_like(lengths_N)
        config = self._module.config.get_text_config(decoder=True)
        positions = getattr(config, "max_position_embeddings", None) or -1
        # data.max_tokens may have extended the context of a model with relative positions.
        positions = max(positions, self._form.max_tokens) if positions > 0 else NO_LIMIT
        taken_N = lengths_N if self._form.job == "chat" else np.ones_like(lengths_N)
        new_N: np.ndarray = np.minimum(self._max_new_tokens, positions - taken_N)
        return new_N


def _holds_lines(path: Path, config: TextTable) -> bool:
    """Return True for a .txt file with a text on each line, as opposed to a table with a header."""
    if path.suffix.lower() != ".txt" or (config.inputs and len(config.input_columns) > 1):
        return False
    if not any(name.lower().endswith(".txt") for name in iter_strings(config.train)):
        return True
    try:
        next(_iter_table(path, config, ()), None)
    except DataError:
        return True
    return False


def _iter_table(path: Path, config: TextTable, keep: Sequence[str]) -> Iterator[Any]:
    # These options select rows of the training file, and every new row gets a prediction.
    options = {key: value for key, value in config.options.items() if key not in rows.ROW_OPTIONS}
    names = list(dict.fromkeys([*config.input_columns, *keep]))
    try:
        yield from rows.iter_frames(path, options, names, remedy="add it to the file")
    except ConfigError as error:  # The fault lies with the new file, not with the run.
        raise DataError(str(error)) from None


def _iter_lines(path: Path, config: TextTable) -> Iterator[Any]:
    """Yield the lines that are not blank, as DataFrames whose index numbers the lines from 1."""
    import pandas

    encoding = choose_encoding(path, config.options.get("encoding"))
    try:
        with open(path, encoding=encoding) as file:
            lines = ((n, line.rstrip("\n")) for n, line in enumerate(file, 1) if line.strip())
            while texts := dict(islice(lines, _WINDOW_ROWS)):
                yield pandas.Series(texts, dtype=object).to_frame(config.input_columns[0])
    except OSError as error:
        raise DataError(f"{path}: {error.strerror}") from error
    except UnicodeError:
        raise DataError(
            f"{path}: is not in the encoding {encoding}. Name its own, as in "
            "--set 'data.options={encoding=\"cp1252\"}'"
        ) from None
