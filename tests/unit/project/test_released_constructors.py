"""`DataSets` and `Parts` take the calls of every release, although their fields have moved."""

from __future__ import annotations

import copy
from dataclasses import replace

import pytest
from hpctrain.launch.script import Parts, assemble_job_script

from hpctrain.data.spec import DataSets

DATA = {
    "train": [1], "test": [2], "spec": None, "truth": {"w": 3}, "windows": [], "processes": 4,
    "found": {"mean": 5}, "classes": ["cat"], "doubt": "a doubt", "input_columns": ["x"],
    "matched_by_value": ["code"], "warnings": ["a warning"], "columns": "x -> y",
    "question": "a question", "unreadable": {"a.png"},
}  # fmt: skip
DATA_FIELDS = {
    "0.1.0": "found",
    "0.2.0": "processes found classes doubt columns question unreadable",
    "0.4.0": "processes found classes doubt input_columns columns question unreadable",
    "0.5.0": "processes found classes doubt input_columns matched_by_value warnings columns "
    "question unreadable",
}
"""The fields after the first five."""
PARTS_FIELDS = {
    "0.1.0": "submit directives index numbers start begin threads launch walltime unless_asked "
    "requeue chain",
    "0.1.0-3dc830d": "submit directives index numbers start begin job_id threads launch walltime "
    "look at_limit again unless_asked requeue chain",
    "0.2.0": "submit directives index numbers start begin job_id nodes threads launch walltime "
    "look at_limit again unless_asked requeue chain",
    "0.4.0": "submit_command directives array_index_var editable_settings signal_traps "
    "identify_attempt job_id node_count threads launch walltime queue_command detect_time_limit "
    "restart_in_place stop_file_condition requeue chain find_preemptible",
    "0.5.0": "submit_command directives array_index_var signal_traps identify_job threads launch "
    "read_job_state before_attempt run_on_nodes requeue before_probe editable_settings "
    "find_preemptible",
}


def parts_of(release):
    return {name: "4" if name == "threads" else [name] for name in PARTS_FIELDS[release].split()}


def check_call(cls, given, positional):
    """Pass the first values by position and the rest by name, and find each in its own field."""
    made = cls(*[*given.values()][:positional], **dict([*given.items()][positional:]))
    assert {name: getattr(made, name) for name in given} == given
    assert copy.copy(made) == replace(made) == made


@pytest.mark.parametrize("release", DATA_FIELDS)
def test_the_data_sets_constructor_accepts_every_released_argument_order(release):
    names = [*DATA][:5] + DATA_FIELDS[release].split()
    for count in range(3, len(names) + 1):
        for positional in range(count + 1):
            check_call(DataSets, {name: DATA[name] for name in names[:count]}, positional)


@pytest.mark.parametrize("last", [("", ["a warning"]), (["code"], "a question"), [()] * 6])
def test_mixing_the_argument_orders_of_two_releases_is_refused(last):
    with pytest.raises(TypeError, match="Name those after the third"):
        DataSets(*[*DATA.values()][:10], *last)


@pytest.mark.parametrize("release", PARTS_FIELDS)
def test_the_job_script_parts_constructor_accepts_every_released_argument_order(release):
    given = parts_of(release)
    # 0.3.0 only renamed the fields of 0.2.0, so without an old keyword they get the later names.
    for positional in range(15 if release == "0.2.0" else len(given) + 1):
        check_call(Parts, given, positional)


@pytest.mark.parametrize(("release", "count"), [("0.4.0", 17), ("0.5.0", 11), ("0.5.0", 12)])
def test_optional_job_script_parts_may_be_left_out(release, count):
    for positional in range(count + 1):
        check_call(Parts, dict([*parts_of(release).items()][:count]), positional)


def test_unusable_job_script_parts_are_refused_with_a_remedy():
    with pytest.raises(TypeError, match=r"Name each argument of \(submit_command.*identify_job"):
        Parts(**parts_of("0.5.0"), chain=[])
    with pytest.raises(TypeError, match="Give the fields of SchedulerBashSnippets"):
        assemble_job_script(None, None, Parts(**parts_of("0.4.0")))
