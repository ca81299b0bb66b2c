"""The `hpctrain tokenize` command, which turns a corpus into a file of token ids."""

from __future__ import annotations

import os
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from hpctrain.cli.console_output import print_escaped
from hpctrain.cli.fast_imports import importing_without_gc
from hpctrain.errors import BackendError, UsageError, WriteError, warn_user

_PROGRESS_EVERY_S = 5.0


def tokenize(
    sources: Annotated[
        list[Path], typer.Argument(metavar="CORPUS...", help="Folders, files or patterns.")
    ],
    tokenizer: Annotated[str, typer.Option(metavar="NAME", help="Hugging Face name or folder.")],
    out: Annotated[Path, typer.Option(metavar="FILE.npy", help="The file of token ids to write.")],
    column: Annotated[str, typer.Option(metavar="NAME", help="The rows' text column.")] = "text",
    separator: Annotated[
        str, typer.Option(metavar="TOKEN", help="Follows each document. Default: the end token.")
    ] = "",
) -> None:
    """Tokenize JSONL, Parquet or text shards for pretraining.

    Each row is a document, and so is each text file. Shards may be .gz, .bz2 or .xz files. The
    command uses all cores. After an interruption, run it again to continue.
    """
    from hpctrain.data.sources.corpus_shards import CorpusTokenizer, list_shards
    from hpctrain.data.sources.tokenizer import load_tokenizer

    if out.suffix != ".npy":
        raise UsageError(f"--out {out}: must name a .npy file, such as {out / 'tokens.npy'}")
    if not find_spec("pyarrow"):
        raise BackendError("hpctrain tokenize needs pyarrow: pip install pyarrow")
    shards = [shard for source in sources for shard in list_shards(source)]
    os.environ["TOKENIZERS_PARALLELISM"] = "true"  # Many shells switch it off for training.
    with importing_without_gc():
        loaded = load_tokenizer(tokenizer, "--tokenizer")
    if not hasattr(loaded, "backend_tokenizer"):
        raise UsageError(f"--tokenizer {tokenizer}: name one that has a tokenizer.json")
    separator = separator or loaded.eos_token or ""
    separator_id = loaded.get_vocab().get(separator)
    if loaded.encode(separator, add_special_tokens=False) != [separator_id]:
        raise UsageError(
            f"the end of a document needs a token of {tokenizer}, and {separator!r} is none. Name "
            f"one with --separator; its special tokens are {loaded.all_special_tokens}"
        )
    corpus = CorpusTokenizer(shards, column, loaded, separator)
    next_report_s = 0.0
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        for n_done, n_tokens in corpus.write(out):
            if time.monotonic() >= next_report_s:
                warn_user(f"{n_done:,} of {len(shards):,} shard(s) are done, {n_tokens:,} tokens")
                next_report_s = time.monotonic() + _PROGRESS_EVERY_S
    except OSError as error:
        raise WriteError(f"{out}: cannot be written ({error}); run again to continue") from None
    print_escaped(
        f"# {n_tokens:,} tokens; the id {separator_id} ends each document. Train on them with:\n"
        f'[data]\nkind = "text"\ntrain = "{out}"\ntokens = "{corpus.dtype.name}"\n'
        f'tokenizer = "{tokenizer}"'
    )
