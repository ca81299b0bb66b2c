"""Loads a text table: rank 0 tokenizes it, and each node gets one copy of the tokens."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.config import TextTable
from hpctrain.data.loading.named_items import MULTI_LABEL
from hpctrain.data.shared_memory import ArrayLoadPlan, load_into_shared_memory
from hpctrain.data.sources.table_parts import find_tables
from hpctrain.data.sources.tokenizer import vocabulary_size
from hpctrain.data.spec import DataSets, Spec
from hpctrain.data.text_table.encoder import TextEncoder
from hpctrain.data.text_table.row_functions import call_row_functions
from hpctrain.data.text_table.rows import iter_frames, refuse_unused_input
from hpctrain.data.text_table.samples import TextSamples, TokenRows
from hpctrain.data.text_table.targets import Split, split_table
from hpctrain.data.text_table.text_format import TextFormat, prepare_tokenizer
from hpctrain.data.text_table.token_cache import Arrays, compute_key, read_tokens, write_tokens
from hpctrain.errors import ConfigError, DataError, warn_user
from hpctrain.transport.communicator import Communicator
from hpctrain.transport.shared_errors import run_on_rank_zero

_SPLITS = {"train": "training", "test": "validation"}
_LOG_INTERVAL_S = 10.0
_MAX_LACKING = 0.02
"""Up to this fraction of the rows, characters that the tokenizer lacks cause only a warning."""


@dataclass(frozen=True)
class RunFiles:
    """What a run folder holds of a text table. A dry run of a new configuration has none of it."""

    tokens: Path | None = None
    """The file of the tokens."""
    may_write: bool = False
    fields: Mapping[str, Any] | None = None
    """The stored `TextFormat`, if the model has been trained already."""
    pretrained: Path | None = None
    """The folder with the saved tokenizer."""


def load_text_table(
    config: TextTable,
    model_kind: str,
    model_args: Mapping[str, Any],
    comm: Communicator,
    run: RunFiles,
) -> DataSets:
    """Load the training and validation rows into each node's shared memory. Collective.

    Raises:
        DataError: A file is missing or has a bad cell, or no targets are left.
        ConfigError: A key does not fit the columns, or the model does not fit the job.
        BackendError: A library is not installed.
    """
    if find_spec("transformers"):
        # This takes seconds, which the other ranks would otherwise spend after rank 0's work.
        import_module("transformers.modeling_utils")
    arrays: Arrays = {}
    tokenizer = None

    def prepare() -> dict[str, Any]:
        nonlocal tokenizer
        files, unread = find_tables(config)
        stored = TextFormat(**run.fields) if run.fields else None
        tokenizer, form = prepare_tokenizer(config, model_kind, model_args, stored, run.pretrained)
        source = _with_task_of_model(config, model_args)
        with call_row_functions(config) as supplied:
            files |= supplied
            key = compute_key(config, files, tokenizer, form) if run.tokens else ""
            key += str(model_args.get("problem_type", ""))  # It decides how targets are encoded.
            kept = read_tokens(run.tokens, key, config.classes) if run.tokens else None
            tokens, facts = kept or tokenize_table(source, files, tokenizer, form, bool(stored))
        if run.tokens and run.may_write and not kept:
            write_tokens(run.tokens, key, tokens, facts)
        if not stored:
            form = replace(form, answer_tokens=_list_answer_tokens(tokens, tokenizer, form))
        arrays.update(tokens)
        shapes = {name: (array.shape, array.dtype.str) for name, array in arrays.items()}
        return facts | {"shapes": shapes, "form": asdict(form), "notes": [*facts["notes"], unread]}

    facts = run_on_rank_zero(comm, prepare)
    first_ranks = comm.cross()

    def fill(shared: Arrays) -> dict[str, Any]:
        for name, array in shared.items():
            if comm.rank == 0:
                array[:] = arrays.pop(name)
            if array.size:
                first_ranks.broadcast(array.reshape(-1).view(np.uint8), 0)
        return {}

    shared = load_into_shared_memory(comm.node(), lambda: ArrayLoadPlan(facts["shapes"], fill))
    data = _build_datasets(config, shared.arrays, facts)
    return replace(data, windows=shared.windows, tokenizer=tokenizer)


def _with_task_of_model(config: TextTable, model_args: Mapping[str, Any]) -> TextTable:
    """Let a `num_labels` or `problem_type` that the user has given decide what numbers mean."""
    if config.targets and model_args.get("problem_type") == MULTI_LABEL:
        raise ConfigError(
            f'problem_type = "{MULTI_LABEL}" does not fit a text table, whose rows have one label, '
            "or numbers. Remove it to predict the columns by regression, or let a data function "
            "return items whose labels are a list of 0 and 1"
        )
    if config.task or config.classes or len(config.target_columns) != 1:
        return config
    if model_args.get("problem_type") == "regression" or model_args.get("num_labels") == 1:
        return config.model_copy(update={"task": "regression"})
    if model_args.keys() & {"problem_type", "num_labels"}:
        return config.model_copy(update={"task": "classification"})
    return config


def tokenize_table(
    config: TextTable,
    files: Mapping[str, Path],
    tokenizer: Any,
    form: TextFormat,
    is_resumed: bool = False,
) -> tuple[Arrays, dict[str, Any]]:
    """Return the arrays of both splits, and what was found in them as JSON data. Local.

    Raises the errors of `load_text_table`.
    """
    splits, facts = split_table(config, files, form.model_classes)
    if not is_resumed:
        refuse_unused_input(config, files["train"])
    if facts["task"] == "regression" and not config.task:
        _refuse_possible_classes(config, splits["train"])
    encoder = TextEncoder(config, tokenizer, form, is_resumed=is_resumed)
    encoded = _encode_splits(config, files, splits, encoder)
    arrays: Arrays = {}
    n_rows = n_cut = n_left_out = longest = 0
    for key, split in splits.items():
        parts, is_cut, has_targets = zip(*encoded.pop(key), strict=True)
        rows = TokenRows.join(parts)
        if not len(rows):
            problem = _describe_missing_targets(key, split, form, any(map(any, is_cut)))
            raise DataError(f"{files.get(key, files['train'])}: {problem}")
        if rows.tokens_T.max() >= form.n_embeddings:  # A model function may add embeddings.
            facts.setdefault("n_outputs", vocabulary_size(tokenizer))
        targets_N = split.targets_N[np.concatenate(has_targets)]
        arrays |= {f"{key} {name}": array for name, array in vars(rows).items()}
        arrays[f"{key} targets_N"] = targets_N
        n_rows += len(split.rows_N)
        n_cut += int(np.concatenate(is_cut).sum())
        n_left_out += len(split.rows_N) - len(rows)
        longest = max(longest, int(rows.lengths_N.max()))
    facts.setdefault("n_outputs", form.n_embeddings)
    if encoder.lacking:
        path, row, text = min(encoder.lacking)
        facts["lacking"] = (
            f'{path}, row {row:,}: the tokenizer\'s vocabulary lacks "{text}", so the model cannot '
            f"learn to write it. {len(encoder.lacking):,} of {n_rows:,} rows have such unknown "
            "characters in an answer. Replace them, add them as tokens, or take another model"
        )
        if len(encoder.lacking) > _MAX_LACKING * n_rows and not is_resumed:
            raise DataError(facts["lacking"])
    return arrays, facts | {
        "rows": n_rows,
        "cut": n_cut,
        "left_out": n_left_out,
        "longest": longest,
    }


def _list_answer_tokens(arrays: Arrays, tokenizer: Any, form: TextFormat) -> list[int]:
    """Return the special and added tokens that the model is to write."""
    if form.job == "classification":
        return []
    learned_T = arrays["train tokens_T"][arrays["train marks_T"] == 1]
    return sorted(tokenizer.added_tokens_decoder.keys() & np.unique(learned_T).tolist())


def _refuse_possible_classes(config: TextTable, train: Split) -> None:
    """Raise a `ConfigError` if the targets of a regression may as well number some classes."""
    values = np.unique(train.targets_N)
    if train.targets_N.shape[1] > 1 or (values % 1).any():
        return
    # Classes are numbered from -1, 0 or 1, and few numbers are missing.
    if abs(values[0]) <= 1 and 2 * len(values) > values[-1] - values[0]:
        raise ConfigError(
            f"{config.train}: {config.target_columns[0]} holds {len(values):,} different integers "
            f"from {values[0]:g} to {values[-1]:g}, which may be classes or quantities; add "
            'task = "classification" or task = "regression" to [data]'
        )


def _encode_splits(
    config: TextTable, files: Mapping[str, Path], splits: Mapping[str, Split], encoder: TextEncoder
) -> dict[str, list[tuple[TokenRows, np.ndarray, np.ndarray]]]:
    """Return each split in parts: the rows with targets, and which rows were cut and have some."""
    encoded: dict[str, list[Any]] = {key: [] for key in splits}
    total = sum(len(split.rows_N) for split in splits.values())
    done = 0
    logged_s = time.monotonic()
    for position, path in enumerate(files.values()):
        in_file = {key: split.rows_N[split.files_N == position] for key, split in splits.items()}
        for frame in iter_frames(path, config.options, config.text_columns):
            if not len(frame):
                continue
            for key, rows_N in in_file.items():
                first, end = np.searchsorted(rows_N, [frame.index[0], frame.index[-1] + 1])
                if first == end:
                    continue
                rows, is_cut_N = encoder.encode(path, frame.loc[rows_N[first:end]])
                has_targets_N = np.ones(len(rows), bool)
                if not config.targets:
                    has_targets_N = rows.count_marks() > 0
                    rows = rows.take(np.flatnonzero(has_targets_N))
                encoded[key].append((rows, is_cut_N, has_targets_N))
                done += end - first
            if time.monotonic() - logged_s > _LOG_INTERVAL_S:
                logged_s = time.monotonic()
                warn_user(f"tokenized {done:,} of {total:,} rows")
    return encoded


def _describe_missing_targets(key: str, split: Split, form: TextFormat, were_cut: bool) -> str:
    problem = f"none of the {len(split.rows_N):,} {_SPLITS[key]} rows has targets left"
    if were_cut:
        return (
            f"{problem}, because their prompts fill all {form.max_tokens:,} tokens; raise "
            "data.max_tokens, or shorten the prompts"
        )
    return f'{problem}; only messages with the role "assistant" and no weight of 0 are learned'


def _build_datasets(config: TextTable, arrays: Arrays, facts: dict[str, Any]) -> DataSets:
    form = TextFormat(**facts["form"])
    train, test = (
        TextSamples(
            TokenRows(*(arrays[f"{key} {name}"] for name in ("tokens_T", "marks_T", "starts_N"))),
            arrays[f"{key} targets_N"],
            form,
        )
        for key in _SPLITS
    )
    shape = (facts["longest"],)
    spec = Spec(
        facts["task"],
        shape,
        "int64",
        facts["n_outputs"],
        by_name=True,
        pad_token_id=form.pad_token_id,
    )
    learned = ", ".join(config.target_columns) or config.answer or "the assistant's turns"
    cut = f"{facts['cut']:,} of {facts['rows']:,} rows cut"
    # The limit applies to the prompt and to the answer of text to text, and a row holds both.
    both = " in prompt and answer" if form.job == "text_to_text" else ""
    notes = [
        f"{learned} from {' and '.join(config.input_columns)}",
        f"{cut} to {form.max_tokens:,} tokens" if facts["cut"] else cut,
        f"the longest has {facts['longest']:,} tokens{both}",
        *facts["notes"],
    ]
    warnings = []
    if "lacking" in facts:
        warnings.append(facts["lacking"])
    if facts["left_out"]:
        warnings.append(
            f"{facts['left_out']:,} of {facts['rows']:,} rows are left out, because they have no "
            f"answer within their first {form.max_tokens:,} tokens (data.max_tokens)"
        )
    return DataSets(
        train,
        test,
        spec,
        found={"classes": facts["classes"]} if facts["classes"] else {},
        classes=facts["classes"],
        input_columns=config.input_columns,
        warnings=warnings,
        columns="; ".join(filter(None, notes)),
        hint=facts["hint"],
        fields=facts["form"],
    )
