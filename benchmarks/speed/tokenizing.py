"""Measure the time and the memory that tokenizing a text table or a corpus takes.

    python -m benchmarks.speed.tokenizing [--rows 100000 1000000] [--jobs classification chat]
    python -m benchmarks.speed.tokenizing --corpus-mb 50 500

The rows are sentences of the novels in $HPCTRAIN_DATA, repeated where there are too few. hpctrain's
time includes reading and checking the file, and writing the tokens to the run folder. The
tokenizer's own batched call gets texts that are already in memory, 10,000 at a time, because one
call for a million needs many gigabytes. Each runs in a process of its own, and its memory is the
growth of that process's peak. The results are appended to benchmarks/results/tokenizing.jsonl.

A corpus is one JSONL file of the novels, in documents of 4,000 characters. Its time and peak memory
are those of the whole command `hpctrain tokenize`, with its imports. The tokenizer's own call is
timed on the first corpus only, 1,000 documents at a time, and scaled to the others.
"""

from __future__ import annotations

import argparse
import json
import lzma
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import cycle, islice
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.convergence.text_classification import read_sentences
from benchmarks.machine import describe_machine
from hpctrain.data.config import TextTable
from hpctrain.data.sources.tokenizer import load_tokenizer
from hpctrain.data.text_table.source import tokenize_table
from hpctrain.data.text_table.text_format import prepare_tokenizer
from hpctrain.data.text_table.token_cache import compute_key, read_tokens, write_tokens

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks/results/tokenizing.jsonl"
CALL_ROWS = 10_000
CORPUS_TOKENIZER = "openai-community/gpt2"
DOCUMENT_CHARS = 4000
ANSWERS = {"prompt": "sentence", "answer": "following"}
JOBS = {
    "classification": (
        "sentence-transformers/all-MiniLM-L6-v2",
        {"inputs": "sentence", "targets": "author"},
    ),
    "chat": ("HuggingFaceTB/SmolLM2-135M-Instruct", ANSWERS),
    "text_to_text": ("google/flan-t5-small", ANSWERS),
}


def prepare(job: str, file: Path):
    model, columns = JOBS[job]
    config = TextTable(train=str(file), **columns)
    return config, *prepare_tokenizer(config, "", {"pretrained_model_name_or_path": model})


def read_memory_mb(field: str) -> float:
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1000


def measure_hpctrain(job: str, file: Path) -> dict:
    config, tokenizer, form = prepare(job, file)
    files = {"train": file}
    cache = file.with_name("tokens.npz")
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before_mb = read_memory_mb("VmRSS")
    started_s = time.perf_counter()
    key = compute_key(config, files, tokenizer, form)
    arrays, facts = tokenize_table(config, files, tokenizer, form)
    write_tokens(cache, key, arrays, facts)
    tokenized_s = time.perf_counter()
    peak_mb = read_memory_mb("VmHWM") - before_mb
    assert read_tokens(cache, compute_key(config, files, tokenizer, form), [])
    return {
        "tokens": sum(len(array) for name, array in arrays.items() if "tokens" in name),
        "hpctrain_s": round(tokenized_s - started_s, 2),
        "resume_s": round(time.perf_counter() - tokenized_s, 2),
        "peak_mb": round(peak_mb),
    }


def measure_tokenizer(job: str, file: Path) -> dict:
    _, tokenizer, _ = prepare(job, file)
    elapsed_s = 0.0
    for frame in pd.read_csv(file, chunksize=CALL_ROWS):
        texts = frame["sentence"].tolist()
        answers = frame["following"].tolist()
        chats = [
            [{"role": "user", "content": text}, {"role": "assistant", "content": answer}]
            for text, answer in zip(texts, answers, strict=True)
        ]
        started_s = time.perf_counter()
        if job == "chat":
            tokenizer.apply_chat_template(chats, truncation=True)
        else:
            tokenizer(
                texts, text_target=answers if job == "text_to_text" else None, truncation=True
            )
        elapsed_s += time.perf_counter() - started_s
    return {"tokenizer_s": round(elapsed_s, 2)}


def measure(job: str, file: Path) -> dict:
    result = {}
    for function in (measure_tokenizer, measure_hpctrain):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            result |= process.submit(function, job, file).result()
    return result | {"ratio": round(result["hpctrain_s"] / result["tokenizer_s"], 2)}


def measure_tables(file: Path, sizes: list[int], jobs: list[str]):
    sentences = read_sentences()
    sentences["following"] = np.roll(sentences["sentence"].to_numpy(), -1)
    sentences = sentences.sample(frac=1, random_state=0)
    for n_rows in sizes:
        sentences.iloc[np.arange(n_rows) % len(sentences)].to_csv(file, index=False)
        for job in jobs:
            yield {"job": job, "rows": n_rows} | measure(job, file)


def write_corpus(file: Path, size_mb: int) -> None:
    with lzma.open(Path(os.environ["HPCTRAIN_DATA"], "text/novels-train.txt.xz"), "rt") as novels:
        texts = cycle(iter(lambda: novels.read(DOCUMENT_CHARS), ""))
        with file.open("w") as corpus:
            for text in islice(texts, size_mb * 10**6 // DOCUMENT_CHARS):
                print(json.dumps({"text": text}), file=corpus)


def time_batched_calls(file: Path) -> float:
    tokenizer = load_tokenizer(CORPUS_TOKENIZER)
    texts = [json.loads(line)["text"] for line in file.read_text().splitlines()]
    started_s = time.perf_counter()
    for start in range(0, len(texts), 1000):
        tokenizer(texts[start : start + 1000], return_attention_mask=False, verbose=False)
    return time.perf_counter() - started_s


def measure_corpora(folder: Path, sizes_mb: list[int]):
    tokenizer_s_per_mb = 0.0
    for size_mb in sizes_mb:
        file, out = folder / "corpus.jsonl", folder / f"{size_mb}.npy"
        # A child's peak memory begins at its parent's, so another process does this.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            process.submit(write_corpus, file, size_mb).result()
            if not tokenizer_s_per_mb:
                tokenizer_s_per_mb = process.submit(time_batched_calls, file).result() / size_mb
        command = [sys.executable, "-m", "hpctrain", "tokenize", file, "--out", out]
        started_s = time.perf_counter()
        with subprocess.Popen([*command, "--tokenizer", CORPUS_TOKENIZER]) as child:
            *_, usage = os.wait4(child.pid, 0)
        elapsed_s = time.perf_counter() - started_s
        yield {
            "job": "corpus",
            "size_mb": size_mb,
            "tokens": len(np.load(out, mmap_mode="r")),
            "tokenizer_s": round(tokenizer_s_per_mb * size_mb, 2),
            "hpctrain_s": round(elapsed_s, 2),
            "peak_mb": round(usage.ru_maxrss / 1000),
            "ratio": round(elapsed_s / (tokenizer_s_per_mb * size_mb), 2),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--jobs", choices=JOBS, nargs="+", default=list(JOBS))
    parser.add_argument("--corpus-mb", type=int, nargs="+", help="measure corpora, not tables")
    parser.add_argument("--results", type=Path, default=RESULTS)
    args = parser.parse_args()
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True)
    run = {"commit": commit.strip(), "machine": describe_machine(), "rows": []}
    with tempfile.TemporaryDirectory() as folder:
        if args.corpus_mb:
            rows = measure_corpora(Path(folder), args.corpus_mb)
        else:
            rows = measure_tables(Path(folder, "table.csv"), args.rows, args.jobs)
        for row in rows:
            run["rows"].append(row)
            print(row, flush=True)
    with args.results.open("a") as results:
        print(json.dumps(run), file=results)


if __name__ == "__main__":
    main()
