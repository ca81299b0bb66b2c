"""Which of a program's own checkpoints is resumed, and what counts as progress."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from hpctrain.control.stop_request import walltime_safety_margin_s
from hpctrain.errors import DataError, NewerFormatError
from hpctrain.launch.own_checkpoints import stop_times
from hpctrain.runs.resume_warnings import read_resume_warnings
from tests.support.drawn_layouts import DisturbedDraw, Draw
from tests.support.saving_program import SavingProgram, count_poll_calls, make_zip

HEADER = b'{"__metadata__": {}, "w": {"data_offsets": [0, 4]}}'
SAFETENSORS = len(HEADER).to_bytes(8, "little") + HEADER + b"1234"
CUT = make_zip()[:1000]
RARE_SEEDS = (161, 217, 932, 1249, 1757, 2004, 2558)
"""Draws with fractional counters, and with reused names beside late results."""


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)


def start(*options):
    program = SavingProgram(*options)
    assert program.start() == ""
    return program


def warnings(program):
    return str(read_resume_warnings(program.folder.path))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(80), *RARE_SEEDS])
def test_a_kill_at_any_write_costs_at_most_the_save_that_it_cuts(seed):
    Draw(seed).check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(40), 268, 374, 433, 655, 1000, 3877])
def test_logs_touches_pauses_and_empty_files_cost_no_further_save(seed):
    DisturbedDraw(seed).check()


@pytest.mark.parametrize(
    ("pattern", "names", "newest", "is_numbered"),
    [
        ("*.ckpt", "epoch=3-step=1000.ckpt epoch=3-step=400.ckpt", 0, True),
        ("*.pt", "resnet50_epoch_10.pt resnet50_epoch_9.pt", 0, True),
        ("*.ckpt", "epoch=2-val_loss=0.31.ckpt epoch=1-val_loss=0.52.ckpt", 0, True),
        ("*.ckpt", "val_loss=0.52.ckpt val_loss=0.31.ckpt", 1, False),
        ("*.ckpt", "last-v1.ckpt last.ckpt", 1, False),
        ("*/*/*.ckpt", "version_3/checkpoints/last.ckpt version_2/checkpoints/last.ckpt", 1, False),
        ("*.ckpt", "last.ckpt 10.ckpt 9.ckpt best.ckpt", 1, True),
        ("*.ckpt", "epoch=2.ckpt last.ckpt", 1, True),
        ("*.ckpt", "epoch=7.ckpt hpc_ckpt_1.ckpt", 1, True),
        ("model*", "model_0.pth model_1.pth.tmp", 0, True),
        ("vit_16_*", "vit_16_10.pt vit_16_9.pt", 0, True),
        ("*.pt", "resnet50.pt", 0, False),
        ("gpt_2.pt", "gpt_2.pt", 0, False),
        ("*/model.pth", "step-10/model.pth step-9/model.pth", 0, True),
    ],
)
def test_names_order_what_was_there_before_the_run(pattern, names, newest, is_numbered):
    program = SavingProgram(pattern)
    program.write(names)
    assert program.start() == names.split()[newest]
    progress = program.measure()
    assert (progress.has_advanced, progress.is_numbered) == (False, is_numbered)


def test_a_copied_folder_is_ordered_by_its_names():
    program = SavingProgram()
    program.write("out/model_2.pt out/model_10.pt out/model_0.pt")
    assert program.start() == "out/model_10.pt"
    program.write("out/model_11.pt out/model_12.pt")
    program.end(75)
    program.write("out/model_12.pt out/model_11.pt out/model_0.pt")
    assert program.start() == "out/model_12.pt"


@pytest.mark.parametrize("code", [75, None])
@pytest.mark.parametrize(
    ("pattern", "first", "second", "newest"),
    [
        ("*.pt", "checkpoint1.pt c_last.pt", "c_2_400.pt c_last.pt c_best.pt", "c_last.pt"),
        ("*.ckpt", "last.ckpt", "last-v1.ckpt", "last-v1.ckpt"),
        ("*-last", "loss=0.9-step=5-last/w", "loss=0.4-step=9-last/w", "loss=0.4-step=9-last"),
        ("*/*.pt", "zk3f/step_5.pt", "ab9x/step_8.pt", "ab9x/step_8.pt"),
        ("*/latest.pt", "31-12-25/latest.pt", "01-01-26/latest.pt", "01-01-26/latest.pt"),
        ("*/*.pt", "a/snapshot-5.pt", "b/snapshot-1.pt b/snapshot-3.pt", "b/snapshot-3.pt"),
        ("*.pt", "checkpoint.pt checkpoint0005.pt", "checkpoint.pt", "checkpoint.pt"),
        ("*.pt", "step_500.pt", "step_4k.pt", "step_4k.pt"),
        ("*.pt", "epoch_1.pt", "epoch_2.pt best_epoch_1.pt", "epoch_2.pt"),
        ("*.pt", "epoch_1.pt", "epoch_2_best.pt", "epoch_2_best.pt"),
        ("*.pt", "1.pt", "best_87.pt", "1.pt"),
        ("*.pt", "best_1.pt", "best_2.pt", "best_2.pt"),
        ("m*", "m_1.pt", "m_2.pt m.onnx", "m_2.pt"),
    ],
)
def test_the_last_save_is_the_newest_whatever_the_clock_says(pattern, first, second, newest, code):
    program = start(pattern)
    program.write(first)
    program.restart(code)
    program.skew_s = -3600
    program.write(second)
    assert program.restart(code) == newest
    assert not program.list_moved()


def test_an_export_a_result_and_a_renamed_old_save_are_not_the_newest():
    program = start()
    program.write("out/step_1.pt out/step_2.pt", pause_s=10)
    program.write("out/weights.pt", make_zip(size=600))
    program.write("out/eval_step_1.json", b"{}")
    os.rename("out/step_1.pt", "out/kept_step_1.pt")
    assert program.restart() == "out/step_2.pt"
    assert "the later out/weights.pt is passed over" in warnings(program)


def test_another_experiment_neither_replaces_the_runs_saves_nor_hides_its_progress():
    program = SavingProgram()
    program.write("out/a_epoch-40.pt")
    program.start()
    program.write("out/b_epoch-1.pt out/b_epoch-2.pt")
    program.end(75)
    assert program.measure().has_advanced
    program.wait()
    program.write("out/c_epoch-3.pt")
    assert program.start() == "out/b_epoch-2.pt"
    assert "out/a_epoch-40.pt has a higher number" in warnings(program)


@pytest.mark.parametrize(
    ("first", "second", "has_advanced", "is_proven"),
    [
        ("1.pt 2.pt", "3.pt", True, True),
        ("1.pt 2.pt", "", False, False),
        ("1.pt 2.pt", "2.pt last.pt", False, False),
        ("1.pt 2.pt", "1.pt 2.pt 3.pt", False, True),
        ("step-2/w.pt", "step-1/w.pt", False, False),
        ("last.pt", "last.pt", True, False),
        ("ep0-ba300-rank0.pt", "ep0-ba400-rank0.pt ep0-ba500-rank0.pt", True, False),
        ("a/5.pt", "b/1.pt b/2.pt", True, False),
    ],
)
def test_names_tell_progress_from_starting_over(first, second, has_advanced, is_proven):
    program = start("**/*.pt")
    program.write(first)
    program.end(75)
    assert program.measure().has_advanced
    program.start()
    program.write(second)
    program.end(75)
    progress = program.measure()
    assert (progress.has_advanced, progress.is_proven) == (has_advanced, is_proven)
    assert not program.measure().has_advanced, "an attempt that did not even start"


@pytest.mark.parametrize("length", [0, 2, 20, -1])
@pytest.mark.parametrize("suffix", ["pt", "safetensors"])
def test_a_cut_file_is_no_progress_and_is_moved(suffix, length):
    content = make_zip() if suffix == "pt" else SAFETENSORS
    program = start()
    program.write(f"out/1.{suffix}", content)
    program.measure()
    program.restart()
    program.write(f"out/2.{suffix}", content[:length], pause_s=10)
    assert not program.measure().has_advanced
    assert program.restart() == f"out/1.{suffix}"
    assert os.listdir("out") == [f"1.{suffix}"]
    assert [path.read_bytes() for path in program.list_moved()] == [content[:length]]


@pytest.mark.parametrize("torn", [0, 1])
@pytest.mark.parametrize(("part", "pause_s"), [("rank", 0.1), ("rank", 10), ("part", 0.1)])
def test_the_files_of_one_step_are_moved_together(torn, part, pause_s):
    program = start()
    program.write(f"out/step3-{part}0.pt out/step3-{part}1.pt")
    for rank in (0, 1):
        program.write(f"out/step4-{part}{rank}.pt", CUT if rank == torn else make_zip(), pause_s)
    assert program.restart() == f"out/step3-{part}1.pt"
    assert len(program.list_moved()) == 2


@pytest.mark.parametrize("name", ["epoch_1_ema.pt", "best_epoch_2.pt"])
def test_numbered_weights_do_not_replace_the_full_checkpoint(name):
    program = start()
    program.write("out/epoch_1.pt")
    program.write(f"out/{name}", make_zip(size=600))
    assert program.restart() == "out/epoch_1.pt"


def test_a_program_that_alternates_between_slots_advances():
    program = start()
    for slots in ("010", "10", "101"):
        program.write(" ".join(f"out/ckpt_{slot}.pt" for slot in slots), pause_s=10)
        program.end(75)
        assert program.measure().has_advanced
        assert program.start() == f"out/ckpt_{slots[-1]}.pt"


def test_a_run_starts_over_only_if_the_cut_save_was_its_first():
    program = start()
    program.write("out/1/model.pt", CUT)
    assert program.restart() == ""
    assert len(program.list_moved()) == 1
    program.write("out/1/model.pt", pause_s=10)
    shutil.rmtree("out/1")
    program.write("out/2/model.pt", CUT)
    with pytest.raises(DataError, match="no checkpoint is whole"):
        program.restart()


def test_an_attempt_moves_at_most_one_save():
    program = start()
    program.write("out/1.pt")
    program.write("out/2.pt out/3.pt", CUT)
    assert program.restart() == "out/1.pt"
    assert sorted(os.listdir("out")) == ["1.pt", "2.pt"]


def test_the_only_checkpoint_and_those_of_others_stay():
    program = SavingProgram()
    program.write("out/1.pt out/2.pt", b"")
    with pytest.raises(DataError, match="no checkpoint is whole"):
        SavingProgram().start()
    program.write("out/1.pt")
    with pytest.raises(DataError, match="this run did not write it"):
        SavingProgram("out/*", "latest").start()
    assert program.start() == "out/1.pt"
    assert Path("out/2.pt").exists()


@pytest.mark.parametrize(
    ("ranks", "extra", "pause_s", "expected"),
    [
        (2, "log", 1, 1),
        (2, "log", 5.5, 2),
        (2, "rng_1", 1, 2),
        (1, "log", 1, 2),
        (2, ".metadata", 1, 2),
    ],
)
def test_only_a_folder_that_may_be_cut_needs_its_predecessors_files(
    ranks, extra, pause_s, expected
):
    program = start()
    program.write("out/step-1/rng_0 out/step-1/rng_1")
    program.ranks = ranks
    program.restart()
    program.write(f"out/step-2/rng_0 out/step-2/{extra}", pause_s=pause_s)
    assert program.restart() == f"out/step-{expected}"


def test_hashed_names_and_occasional_results_are_not_missed():
    program = start()
    program.write("out/1/9069ca78e7 out/2/5ba93c9db0 out/2/eval_results.json out/3/c4ea21bb36")
    assert program.restart() == "out/3"


def test_a_link_to_the_latest_save_survives_a_kill_in_the_next():
    program = start()
    program.write("out/1/model.pt out/1/state.pt out/2/model.pt")
    os.symlink("1", "out/LATEST")
    assert program.restart() == "out/1"
    assert sorted(os.listdir("out")) == ["1", "LATEST"]


def test_a_suspect_returns_if_its_predecessor_fails():
    program = start()
    program.write("out/1/model.pt out/1/state.json out/2/model.pt")
    assert program.restart() == "out/1"
    assert program.restart() == "out/1", "a kill is not the checkpoint's fault"
    assert program.restart(1) == "out/2"
    assert not program.list_moved()


def test_a_suspect_that_is_saved_again_is_the_runs_checkpoint():
    program = start()
    program.write("out/1/model.pt out/1/state.json out/2/model.pt")
    program.restart()
    program.write("out/2/model.pt out/2/state.json")
    shutil.rmtree("out/1")
    assert program.restart(1) == "out/2"


@pytest.mark.parametrize(("word", "n_moved"), [("{checkpoint}", 0), ("latest", 1)])
def test_a_save_that_hung_is_given_up_once_the_program_has_failed_on_it(word, n_moved):
    program = start("out/*", word)
    program.write("out/1/rank0.pt out/1/rank1.pt out/2/rank0.pt")
    program.wait()
    assert program.restart() == word.format(checkpoint="out/2")
    assert program.restart(1) == word.format(checkpoint="out/1")
    assert len(program.list_moved()) == n_moved


def test_a_cut_temporary_file_does_not_tear_its_folder():
    program = start("out")
    program.write("out/model.pt", pause_s=10)
    program.write("out/model.pt.tmp", CUT)
    assert program.restart() == "out"


def test_a_half_overwritten_folder_is_used_with_a_warning():
    program = start("out")
    program.write("out/model.pt out/optimizer.pt", pause_s=10)
    program.write("out/model.pt")
    assert program.restart() == "out"
    assert "only 1 of its 2 large files" in warnings(program)


def test_a_folder_that_awaits_its_checkpoint_is_none():
    Path("out").mkdir()
    start("out")
    program = start()
    program.write("out/1/model.pt")
    program.write("out/2/config.json", b"{}", pause_s=10)
    assert program.restart() == "out/1"


@pytest.mark.parametrize("other", ["", "out/config.json"])
def test_only_a_new_submission_starts_over_after_the_checkpoints_have_vanished(other):
    program = start()
    program.write(other, b"{}")
    program.write("out/last.pt", pause_s=3)
    os.rename("out/last.pt", "last.bak")
    with pytest.raises(DataError, match="vanished, such as out/last.pt"):
        program.restart()
    assert program.start(is_restart=False) == ""
    assert "starts over" in warnings(program)


@pytest.mark.parametrize(
    ("pattern", "file", "is_quiet"),
    [
        ("out/*", "out/1/optimizer.pt", False),
        ("out/*/model.pt", "out/1/optimizer.pt", False),
        ("out/*", "out/2.tmp", False),
        ("out/*", "out/1/optimizer.pt.tmp", False),
        ("out/*", "out/1/train.log out/events.out.tfevents.1", True),
    ],
)
def test_any_write_but_a_logs_delays_the_stop_signal_by_five_seconds(pattern, file, is_quiet):
    program = start(pattern)
    program.skew_s = -3600
    program.write("out/1/model.pt", pause_s=10)
    assert program.watcher.is_quiet()
    program.write(file, pause_s=0)
    for seconds, expected in ((0, is_quiet), (4.5, is_quiet), (0.5, True)):
        program.wait(seconds)
        assert program.watcher.is_quiet() == expected


@pytest.mark.parametrize(("pattern", "calls_per_old_save"), [("out/*", 1), ("out/*/*.pt", 2)])
def test_a_poll_reads_no_old_save_again(pattern, calls_per_old_save):
    alone = count_poll_calls(pattern, n_saves=1, n_files=20)
    shutil.rmtree("runs")
    shutil.rmtree("out")
    assert count_poll_calls(pattern, n_saves=11, n_files=20) <= alone + 10 * calls_per_old_save


@pytest.mark.parametrize(("text", "error"), [('{"format": 3}', NewerFormatError), ("{", DataError)])
def test_an_unreadable_record_is_named(text, error):
    program = start()
    program.write("runs/train/saves.json", text.encode())
    with pytest.raises(error, match="saves.json"):
        program.start()


@pytest.mark.parametrize("log", ["out/loss.txt", "out/step_1/loss.txt"])
@pytest.mark.parametrize("pattern", ["out", "out/*", "out/step_*", "out/*/model.pt"])
def test_a_small_growing_file_neither_delays_the_signal_nor_hides_a_cut_save(pattern, log):
    program = start(pattern)
    program.write("out/step_1/model.pt")
    program.watcher.is_quiet()  # at the first look, all that is beside the save may be new
    program.wait()
    for _ in range(2):
        program.watcher.is_quiet()
        program.append(log)
    assert program.watcher.is_quiet()
    program.write("out/step_2/model.pt", CUT)
    program.append(log)
    assert not program.watcher.is_quiet()
    assert program.watcher.has_cut_file()


def test_a_small_file_that_begins_each_save_is_no_log():
    program = start("out")
    for _ in range(3):
        program.append("out/history.json")
        assert not program.watcher.is_quiet()
        program.write("out/model.pt", pause_s=10)


@pytest.mark.parametrize(
    ("lead_s", "total_s", "wait_s"), [(300, 14400, 150), (100, 600, 50), (36, 80, 10), (10, 60, 5)]
)
def test_the_wait_for_quiet_comes_ahead_of_the_lead(lead_s, total_s, wait_s):
    save_s = stop_times.choose_save_s(lead_s, total_s)
    stop_s = total_s - walltime_safety_margin_s(save_s, 0, total_s)
    end_s = total_s - stop_times.get_requeue_s(lead_s)
    signal_s = stop_times.choose_quiet_end_s(lead_s, stop_s, end_s)
    assert (signal_s - stop_s, end_s - signal_s) == (wait_s, lead_s)


def test_an_attempt_that_is_too_short_for_the_lead_trains_and_waits_for_a_save():
    assert walltime_safety_margin_s(stop_times.choose_save_s(300, 300), 0, 300) == 150
    assert stop_times.choose_quiet_end_s(300, now_s=150, end_s=270) == 270


@pytest.mark.parametrize("code", [137, 1, None])
@pytest.mark.parametrize(
    ("earlier", "last", "ranks", "expected"),
    [
        ("2/w.pt 2/DONE", "3/w.pt", 1, "2"),
        ("2/w/0.distcp 2/w/.metadata", "3/w/0.distcp", 2, "2"),
        ("2.pt 2.done", "3.pt", 2, "2.pt"),
        ("1/w.pt 1/o.pt 2/w.pt 2/o.pt", "3/w.pt", 2, "2"),
        ("1/w.pt 1/o.pt 2/w.pt 2/o.pt", "3/w.pt", 1, "3"),
        ("1/w.pt 2/w.pt 2/o.pt", "3/w.pt", 2, "3"),
        ("1.pt best_1.pt 2.pt best_2.pt", "3.pt", 2, "3.pt"),
        ("2/w.pt 2/DONE", "last/w.pt", 2, "last"),
    ],
)
def test_no_pause_makes_up_for_a_marker_or_a_large_file(earlier, last, ranks, expected, code):
    program = start()
    for name in earlier.split():
        program.write(f"out/{name}", None if name.endswith((".pt", ".distcp")) else b"")
    program.ranks = ranks
    program.restart()
    program.write(f"out/{last}", pause_s=20)
    assert program.restart(code) == f"out/{expected}"
    assert bool(program.list_moved()) != last.startswith(expected)


def test_a_save_without_its_marker_returns_for_good_if_its_predecessor_fails():
    program = start()
    program.write("out/1/model.pt out/1/DONE out/2/model.pt", pause_s=10)
    assert [program.restart(code) for code in (137, 1, 137)] == ["out/1", "out/2", "out/2"]


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("names", ["step_500.pt step_3000.pt", "b.pt a.pt", "1.pt last.pt"])
def test_a_touched_save_keeps_its_place_and_is_no_progress(names, is_own):
    program = start("*.pt") if is_own else SavingProgram("*.pt")
    program.write(names, pause_s=10)
    older, newest = names.split()
    assert (program.restart() if is_own else program.start()) == newest
    program.measure()
    program.touch(f"{newest} {older}")
    assert program.restart() == newest
    assert not program.measure().has_advanced


def test_saves_that_are_touched_before_any_poll_are_ordered_by_their_counters():
    program = start()
    program.poll_s = 60
    program.write("out/step_500.pt out/step_3000.pt")
    program.touch("out/step_3000.pt out/step_500.pt")
    assert program.restart() == "out/step_3000.pt"


def test_a_save_that_is_written_again_unchanged_keeps_its_place():
    program = start()
    program.write("out/1.pt out/2.pt", pause_s=10)
    program.write("out/1.pt", Path("out/1.pt").read_bytes())
    assert program.restart() == "out/2.pt"


def test_a_change_between_the_sampled_blocks_is_a_new_save():
    program = start()
    program.write("out/a.pkl out/b.pkl", bytes(1_000_000), pause_s=10)
    program.write("out/a.pkl", bytes(99_999) + b"1" + bytes(900_000))
    assert program.restart() == "out/a.pkl"


def test_a_save_in_a_record_of_format_1_keeps_its_place():
    program = start()
    program.write("out/b.pt out/a.pt", pause_s=10)
    program.end()
    path = program.folder.path / "saves.json"
    record = json.loads(path.read_text())
    for entry in record["entries"].values():
        del entry["checksums"], entry["original_ns"], entry["repeated_by"]
    path.write_text(json.dumps(record | {"format": 1}))
    program.start()
    program.touch("out/a.pt out/b.pt")
    assert program.restart() == "out/a.pt"


@pytest.mark.parametrize(("steps", "marker"), [("123", ""), ("123", "DONE"), ("3", "DONE")])
def test_a_file_that_is_always_empty_tears_no_save(steps, marker):
    program = start()
    for step in steps:
        program.write(f"out/{step}/model.pt")
        program.write(f"out/{step}/scaler.pt out/{step}/{marker or 'notes'}", b"")
    program.watcher.poll()
    assert not program.watcher.has_cut_file()
    assert program.restart() == "out/3"


def test_a_file_that_a_full_disk_leaves_empty_tears_every_save():
    program = start()
    for step in range(1, 7):
        program.write(f"out/{step}/model.pt")
        program.write(f"out/{step}/optimizer.pt", None if step == 1 else b"", pause_s=10)
    assert program.restart() == "out/1"


def test_an_old_marker_does_not_excuse_an_emptied_file():
    program = start("out")
    program.write("out/model.pt out/optimizer.pt out/DONE", pause_s=10)
    program.write("out/model.pt", b"", pause_s=10)
    with pytest.raises(DataError, match="model.pt is cut short"):
        program.restart()
