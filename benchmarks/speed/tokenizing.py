"""Measure the time and the memory that tokenizing a text table takes.

    python -m benchmarks.speed.tokenizing [--rows 100000 1000000] [--jobs classification chat]

The rows are sentences of the novels in $HPCTRAIN_DATA, repeated where there are too few. hpctrain's
time includes reading and checking the file, and writing the tokens to the run folder. The
tokenizer's own batched call gets texts that are already in memory, 10,000 at a time, because one
call for a million needs many gigabytes. Each runs in a process of its own, and its memory is the
growth of that process's peak. The results are appended to benchmarks/results/tokenizing.jsonl.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import re
import subprocess
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.convergence.text_classification import read_sentences
from benchmarks.machine import describe_machine
from hpctrain.data.config import TextTable
from hpctrain.data.text_table.source import tokenize_table
from hpctrain.data.text_table.text_format import prepare_tokenizer
from hpctrain.data.text_table.token_cache import compute_key, read_tokens, write_tokens

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks/results/tokenizing.jsonl"
CALL_ROWS = 10_000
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--jobs", choices=JOBS, nargs="+", default=list(JOBS))
    parser.add_argument("--results", type=Path, default=RESULTS)
    args = parser.parse_args()
    sentences = read_sentences()
    sentences["following"] = np.roll(sentences["sentence"].to_numpy(), -1)
    sentences = sentences.sample(frac=1, random_state=0)
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True)
    run = {"commit": commit.strip(), "machine": describe_machine(), "rows": []}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "table.csv")
        for n_rows in args.rows:
            sentences.iloc[np.arange(n_rows) % len(sentences)].to_csv(file, index=False)
            for job in args.jobs:
                run["rows"].append({"job": job, "rows": n_rows} | measure(job, file))
                print(run["rows"][-1], flush=True)
    with args.results.open("a") as results:
        print(json.dumps(run), file=results)


if __name__ == "__main__":
    main()
