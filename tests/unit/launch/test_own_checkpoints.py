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
from tests.support.drawn_layouts import CompanionDraw, DisturbedDraw, Draw
from tests.support.saving_program import SavingProgram, count_poll_calls, make_zip

pytestmark = pytest.mark.slow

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


@pytest.mark.parametrize("seed", [*range(80), *RARE_SEEDS])
def test_a_kill_at_any_write_loses_at_most_the_checkpoint_being_written(seed):
    Draw(seed).check()


@pytest.mark.parametrize("seed", [*range(40), 268, 374, 433, 655, 1000, 3877])
def test_logs_touches_pauses_and_empty_files_lose_no_further_checkpoint(seed):
    DisturbedDraw(seed).check()


@pytest.mark.parametrize("seed", [*range(12), 16])
def test_a_clean_exit_loses_no_whole_checkpoint(seed):
    CompanionDraw(seed).check()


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
def test_preexisting_checkpoints_are_ordered_by_name(pattern, names, newest, is_numbered):
    program = SavingProgram(pattern)
    program.write(names)
    assert program.start() == names.split()[newest]
    progress = program.measure()
    assert (progress.has_advanced, progress.is_numbered) == (False, is_numbered)


def test_copied_checkpoints_are_ordered_by_name_and_not_by_mtime():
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
def test_the_last_written_checkpoint_is_the_newest_despite_clock_skew(
    pattern, first, second, newest, code
):
    program = start(pattern)
    program.write(first)
    program.restart(code)
    program.skew_s = -3600
    program.write(second)
    assert program.restart(code) == newest
    assert not program.list_moved()


def test_exports_results_and_renamed_old_checkpoints_are_not_resumed_from():
    program = start()
    program.write("out/step_1.pt out/step_2.pt", pause_s=10)
    program.write("out/weights.pt", make_zip(size=600))
    program.write("out/eval_step_1.json", b"{}")
    os.rename("out/step_1.pt", "out/kept_step_1.pt")
    assert program.restart() == "out/step_2.pt"
    assert "the later out/weights.pt is passed over" in warnings(program)


def test_checkpoints_of_another_experiment_affect_neither_resume_nor_progress():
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
def test_checkpoint_names_distinguish_progress_from_starting_over(
    first, second, has_advanced, is_proven
):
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
def test_a_truncated_checkpoint_is_no_progress_and_is_moved_aside(suffix, length):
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
def test_all_files_of_an_incomplete_checkpoint_are_moved_aside_together(torn, part, pause_s):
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


def test_alternating_between_two_checkpoint_files_counts_as_progress():
    program = start()
    for slots in ("010", "10", "101"):
        program.write(" ".join(f"out/ckpt_{slot}.pt" for slot in slots), pause_s=10)
        program.end(75)
        assert program.measure().has_advanced
        assert program.start() == f"out/ckpt_{slots[-1]}.pt"


def test_a_run_starts_over_only_if_the_truncated_checkpoint_was_its_first():
    program = start()
    program.write("out/1/model.pt", CUT)
    assert program.restart() == ""
    assert len(program.list_moved()) == 1
    program.write("out/1/model.pt", pause_s=10)
    shutil.rmtree("out/1")
    program.write("out/2/model.pt", CUT)
    with pytest.raises(DataError, match="no checkpoint is whole"):
        program.restart()


def test_an_attempt_moves_at_most_one_checkpoint_aside():
    program = start()
    program.write("out/1.pt")
    program.write("out/2.pt out/3.pt", CUT)
    assert program.restart() == "out/1.pt"
    assert sorted(os.listdir("out")) == ["1.pt", "2.pt"]


def test_broken_checkpoints_that_this_run_did_not_write_are_not_moved():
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
def test_missing_files_disqualify_a_checkpoint_only_if_it_may_have_been_interrupted(
    ranks, extra, pause_s, expected
):
    program = start()
    program.write("out/step-1/rng_0 out/step-1/rng_1")
    program.ranks = ranks
    program.restart()
    program.write(f"out/step-2/rng_0 out/step-2/{extra}", pause_s=pause_s)
    assert program.restart() == f"out/step-{expected}"


def test_hashed_names_and_optional_results_do_not_make_a_checkpoint_incomplete():
    program = start()
    program.write("out/1/9069ca78e7 out/2/5ba93c9db0 out/2/eval_results.json out/3/c4ea21bb36")
    assert program.restart() == "out/3"


def test_a_latest_symlink_survives_a_kill_during_the_next_checkpoint():
    program = start()
    program.write("out/1/model.pt out/1/state.pt out/2/model.pt")
    os.symlink("1", "out/LATEST")
    assert program.restart() == "out/1"
    assert sorted(os.listdir("out")) == ["1", "LATEST"]


def test_a_checkpoint_moved_aside_is_restored_if_the_previous_one_fails():
    program = start()
    program.write("out/1/model.pt out/1/state.json out/2/model.pt")
    assert program.restart() == "out/1"
    assert program.restart() == "out/1", "a kill is not the checkpoint's fault"
    assert program.restart(1) == "out/2"
    assert not program.list_moved()


def test_a_checkpoint_that_was_moved_aside_and_written_again_is_used():
    program = start()
    program.write("out/1/model.pt out/1/state.json out/2/model.pt")
    program.restart()
    program.write("out/2/model.pt out/2/state.json")
    shutil.rmtree("out/1")
    assert program.restart(1) == "out/2"


@pytest.mark.parametrize(("word", "n_moved"), [("{checkpoint}", 0), ("latest", 1)])
def test_a_stalled_checkpoint_is_abandoned_after_the_program_fails_on_it(word, n_moved):
    program = start("out/*", word)
    program.write("out/1/rank0.pt out/1/rank1.pt out/2/rank0.pt")
    program.wait()
    assert program.restart() == word.format(checkpoint="out/2")
    assert program.restart(1) == word.format(checkpoint="out/1")
    assert len(program.list_moved()) == n_moved


def test_a_truncated_temporary_file_does_not_invalidate_its_checkpoint():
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


def test_a_folder_without_weights_yet_is_not_a_checkpoint():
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
def test_any_write_except_to_a_log_delays_the_stop_signal_by_five_seconds(pattern, file, is_quiet):
    program = start(pattern)
    program.skew_s = -3600
    program.write("out/1/model.pt", pause_s=10)
    assert program.watcher.is_quiet()
    program.write(file, pause_s=0)
    for seconds, expected in ((0, is_quiet), (4.5, is_quiet), (0.5, True)):
        program.wait(seconds)
        assert program.watcher.is_quiet() == expected


@pytest.mark.parametrize(("pattern", "calls_per_old_save"), [("out/*", 1), ("out/*/*.pt", 2)])
def test_polling_does_not_reread_old_checkpoints(pattern, calls_per_old_save):
    alone = count_poll_calls(pattern, n_saves=1, n_files=20)
    shutil.rmtree("runs")
    shutil.rmtree("out")
    assert count_poll_calls(pattern, n_saves=11, n_files=20) <= alone + 10 * calls_per_old_save


@pytest.mark.parametrize(("text", "error"), [('{"format": 4}', NewerFormatError), ("{", DataError)])
def test_an_unreadable_saves_json_is_named_in_the_error(text, error):
    program = start()
    program.write("runs/train/saves.json", text.encode())
    with pytest.raises(error, match="saves.json"):
        program.start()


@pytest.mark.parametrize("log", ["out/loss.txt", "out/step_1/loss.txt"])
@pytest.mark.parametrize("pattern", ["out", "out/*", "out/step_*", "out/*/model.pt"])
def test_a_growing_log_neither_delays_the_signal_nor_hides_a_truncated_checkpoint(pattern, log):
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


def test_a_small_file_that_starts_each_checkpoint_is_not_mistaken_for_a_log():
    program = start("out")
    for _ in range(3):
        program.append("out/history.json")
        assert not program.watcher.is_quiet()
        program.write("out/model.pt", pause_s=10)


@pytest.mark.parametrize(
    ("lead_s", "total_s", "wait_s"), [(300, 14400, 150), (100, 600, 50), (36, 80, 10), (10, 60, 5)]
)
def test_waiting_for_writes_to_end_does_not_shorten_the_signal_lead(lead_s, total_s, wait_s):
    save_s = stop_times.choose_save_s(lead_s, total_s)
    stop_s = total_s - walltime_safety_margin_s(save_s, 0, total_s)
    end_s = total_s - stop_times.get_requeue_s(lead_s)
    signal_s = stop_times.choose_quiet_end_s(lead_s, stop_s, end_s)
    assert (signal_s - stop_s, end_s - signal_s) == (wait_s, lead_s)


def test_an_attempt_shorter_than_the_signal_lead_trains_and_awaits_a_checkpoint():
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
def test_a_checkpoint_without_its_marker_or_a_large_file_stays_incomplete_after_a_pause(
    earlier, last, ranks, expected, code
):
    program = start()
    for name in earlier.split():
        program.write(f"out/{name}", None if name.endswith((".pt", ".distcp")) else b"")
    program.ranks = ranks
    program.restart()
    program.write(f"out/{last}", pause_s=20)
    assert program.restart(code) == f"out/{expected}"
    assert bool(program.list_moved()) != last.startswith(expected)


def test_a_checkpoint_without_its_marker_is_used_if_the_previous_one_fails():
    program = start()
    program.write("out/1/model.pt out/1/DONE out/2/model.pt", pause_s=10)
    assert [program.restart(code) for code in (137, 1, 137)] == ["out/1", "out/2", "out/2"]


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("names", ["step_500.pt step_3000.pt", "b.pt a.pt", "1.pt last.pt"])
def test_touching_a_checkpoint_changes_neither_order_nor_progress(names, is_own):
    program = start("*.pt") if is_own else SavingProgram("*.pt")
    program.write(names, pause_s=10)
    older, newest = names.split()
    assert (program.restart() if is_own else program.start()) == newest
    program.measure()
    program.touch(f"{newest} {older}")
    assert program.restart() == newest
    assert not program.measure().has_advanced


def test_checkpoints_touched_before_any_poll_are_ordered_by_step_number():
    program = start()
    program.poll_s = 60
    program.write("out/step_500.pt out/step_3000.pt")
    program.touch("out/step_3000.pt out/step_500.pt")
    assert program.restart() == "out/step_3000.pt"


def test_an_old_checkpoint_rewritten_unchanged_does_not_become_the_newest():
    program = start()
    program.write("out/1.pt out/2.pt", pause_s=10)
    program.write("out/1.pt", Path("out/1.pt").read_bytes())
    assert program.restart() == "out/2.pt"


def test_a_change_outside_the_checksummed_blocks_counts_as_a_new_checkpoint():
    program = start()
    program.write("out/a.pkl out/b.pkl", bytes(1_000_000), pause_s=10)
    program.write("out/a.pkl", bytes(99_999) + b"1" + bytes(900_000))
    assert program.restart() == "out/a.pkl"


def test_a_record_of_format_1_keeps_the_order_of_its_checkpoints():
    program = start()
    program.write("out/b.pt out/a.pt", pause_s=10)
    program.end()
    path = program.folder.path / "saves.json"
    record = json.loads(path.read_text())
    for entry in record["entries"].values():
        del entry["checksums"], entry["original_ns"], entry["repeated_by"]
        del entry["has_exited_cleanly"]
    path.write_text(json.dumps(record | {"format": 1}))
    program.start()
    program.touch("out/a.pt out/b.pt")
    assert program.restart() == "out/a.pt"


@pytest.mark.parametrize(("steps", "marker"), [("123", ""), ("123", "DONE"), ("3", "DONE")])
def test_a_file_that_is_always_empty_does_not_invalidate_a_checkpoint(steps, marker):
    program = start()
    for step in steps:
        program.write(f"out/{step}/model.pt")
        program.write(f"out/{step}/scaler.pt out/{step}/{marker or 'notes'}", b"")
    program.watcher.poll()
    assert not program.watcher.has_cut_file()
    assert program.restart() == "out/3"


def test_checkpoints_with_a_file_left_empty_by_a_full_disk_are_skipped():
    program = start()
    for step in range(1, 7):
        program.write(f"out/{step}/model.pt")
        program.write(f"out/{step}/optimizer.pt", None if step == 1 else b"", pause_s=10)
    assert program.restart() == "out/1"


def test_an_emptied_file_is_refused_despite_an_old_done_marker():
    program = start("out")
    program.write("out/model.pt out/optimizer.pt out/DONE", pause_s=10)
    program.write("out/model.pt", b"", pause_s=10)
    with pytest.raises(DataError, match="model.pt is cut short"):
        program.restart()


def stop_cleanly_without(missing, kept, pause_s=10, pattern="out/*"):
    """Save three times, the last time without some files. A # in a name stands for the step."""
    program = start(pattern)
    for step, names in enumerate([f"{kept} {missing}", f"{kept} {missing}", kept], 1):
        for name in names.replace("#", f"step={step}").split():
            program.write(f"out/{name}", None if name.endswith(".pt") else b"{}")
        program.wait(pause_s)
    program.watcher.has_exited_cleanly = True
    return program


@pytest.mark.parametrize("pause_s", [0, 10])
@pytest.mark.parametrize(
    ("missing", "kept", "pattern"),
    [
        ("#-loss=0.5.pt", "#.pt", "out/*"),
        ("top/#.pt", "all/#.pt", "out/*/*"),
        ("#/ema.pt", "#/rank0.pt #/rank1.pt", "out/*"),
        ("#-top/rank0.pt #-top/rank1.pt", "#/rank0.pt #/rank1.pt", "out/*"),
        ("#-loss=0.5-rank0.pt #-loss=0.5-rank1.pt", "#-rank0.pt #-rank1.pt", "out/*"),
    ],
)
def test_after_a_clean_exit_a_save_without_a_companion_is_used_until_it_fails(
    missing, kept, pattern, pause_s
):
    program = stop_cleanly_without(missing, kept, pause_s, pattern)
    assert "step=3" in program.restart(75)
    assert "although it lacks" in warnings(program)
    assert "step=3" in program.restart(), "a kill is not the checkpoint's fault"
    assert not program.list_moved()
    assert "step=2" in program.restart(1)


@pytest.mark.parametrize(
    ("missing", "kept"),
    [
        ("#-rank1.pt #-top.pt", "#-rank0.pt"),
        ("#-optimizer-rank0.pt #-optimizer-rank1.pt", "#-rank0.pt #-rank1.pt"),
        ("#/1.pt", "#/0.pt"),
        ("#/optimizer/0.pt #/optimizer/1.pt", "#/model.pt"),
        ("#/ema.pt #/DONE", "#/model.pt"),
        ("#.done", "#.pt"),
        ("#/model.pt", "#/config.json"),
    ],
)
def test_a_clean_exit_excuses_no_missing_shard_marker_or_weights(missing, kept):
    assert "step=2" in stop_cleanly_without(missing, kept).restart(75)


@pytest.mark.parametrize("code", [1, 75, 137, None])
def test_a_missing_companion_rejects_a_save_unless_all_ranks_have_exited_with_0(code):
    program = stop_cleanly_without("#-top.pt", "#.pt")
    program.watcher.has_exited_cleanly = False
    assert "step=2" in program.restart(code)
