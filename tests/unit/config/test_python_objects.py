"""Functions, classes and arrays in a configuration dictionary, and objects that are refused."""

from __future__ import annotations

import functools
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.config.loader import load_config, load_config_from_dict
from hpctrain.config.toml_write import config_to_toml
from hpctrain.config_base import import_user_function
from hpctrain.errors import ConfigError, UsageError
from hpctrain.trainer.entrypoint import format_mpirun_command


def net(spec):
    return nn.Linear(spec.input_shape[0], spec.n_outputs)


replaced = net


def net(spec, width=4):  # noqa: F811 - as when a cell of a notebook runs again
    return nn.Sequential(nn.Linear(spec.input_shape[0], width), nn.Linear(width, spec.n_outputs))


def half(epoch, epochs):
    return 0.5


class Made:
    def net(self, spec): ...


def load_with(**tables):
    tree = {
        "data": {"kind": "synthetic"},
        "model": {"kind": net},
        "lr": {"base": 0.1},
        "train": {"epochs": 1},
    }
    return load_config_from_dict(tree | tables).run


def test_functions_and_classes_are_saved_by_their_import_path(tmp_path):
    run = load_with(
        model={"kind": net, "args": {"width": 8}},
        optimiser={"kind": torch.optim.RMSprop},
        lr={"base": 0.1, "schedule": half},
        evaluate={"metrics": half},
    )
    assert run.model.kind == f"{__name__}:net"
    assert import_user_function("model", run.model.kind, None) is net
    assert import_user_function("optimizer", run.optimiser.kind, [], lr=1) is torch.optim.RMSprop
    assert run.lr.schedule == run.evaluate.metrics == f"{__name__}:half"
    (tmp_path / "run.toml").write_text(config_to_toml(run))
    assert load_config(tmp_path / "run.toml").run == run


def test_paths_tuples_and_numpy_and_torch_values_become_plain_values():
    run = load_with(
        data={"kind": "synthetic", "root": Path("a/b"), "n_train": np.int64(96)},
        model={"kind": "mlp", "widths": (8, 4)},
        lr={"base": torch.tensor(0.5), "schedule": "step", "milestones": np.array([1.0, 2.0])},
        train={"epochs": 1, "device": torch.device("cpu"), "dtype": torch.float64},
    )
    assert (run.data.root, run.data.n_train, run.model.widths) == ("a/b", 96, [8, 4])
    assert (run.lr.base, run.lr.milestones) == (0.5, [1.0, 2.0])
    assert (run.train.device, run.train.dtype) == ("cpu", "float64")


@pytest.mark.parametrize(
    ("model", "message"),
    [
        ({"kind": lambda spec: None}, "model.kind is a lambda. A run saves the name"),
        ({"kind": Made().net}, "model.kind is Made.net. A run"),
        ({"kind": functools.partial(net, width=3)}, "arguments of its own go into args"),
        ({"kind": replaced}, "an earlier net, which has been replaced since"),
        ({"kind": nn.Linear(2, 2)}, "class Linear. Give a function that returns it"),
        (nn.Linear(2, 2), ": model is an object of the class Linear. Give a function"),
        ({"kind": net, "args": {"layer": nn.ReLU}}, "model.args.layer is ReLU"),
        ({"kind": net, "args": {"weights": np.ones(2)}}, "holds numbers, texts and lists"),
    ],
)
def test_objects_that_cannot_be_imported_again_are_refused(model, message):
    with pytest.raises(ConfigError) as caught:
        load_with(model=model)
    assert message in str(caught.value)


def test_a_function_inside_another_is_refused():
    def inner(spec): ...

    with pytest.raises(ConfigError, match="outside of other functions"):
        load_with(model={"kind": inner})


def test_notebook_functions_are_refused_in_another_process_or_job():
    with pytest.raises(ConfigError, match=r"defines gone, .* another process"):
        import_user_function("model", "__main__:gone")
    tree = {"data": {"kind": "digits"}, "model": {"kind": "__main__:net"}, "lr": {"base": 0.1}}
    with pytest.raises(UsageError, match="a job does not see the functions of this notebook"):
        hpctrain.submit({**tree, "name": "a", "train": {"epochs": 1}}, scheduler="slurm")


def test_dir_lists_exactly_the_public_api():
    assert dir(hpctrain) == sorted(hpctrain.__all__)
    assert {"train", "submit", "attach", "track"} <= set(dir(hpctrain))


@pytest.mark.parametrize(
    ("user", "cores", "library", "argv"),
    [
        (0, 2, "Open MPI v5.0.11", "mpirun --allow-run-as-root --oversubscribe -n 4"),
        (1000, 16, "Open MPI v5.0.11", "mpirun -n 4"),
        (0, 2, "MPICH Version: 5.0.2", "mpirun -n 4"),
    ],
)
def test_the_suggested_mpirun_command_works_for_root_and_on_few_cores(
    user, cores, library, argv, monkeypatch
):
    monkeypatch.setattr("os.getuid", lambda: user)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(cores)))
    assert format_mpirun_command(4, library) == argv
