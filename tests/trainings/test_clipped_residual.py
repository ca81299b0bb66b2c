"""A configured run with `clip_norm` scales the residual of an outlier, also across a resume."""

from hpctrain.config.loader import load_config_from_dict
from hpctrain.exchange.dense_allreduce import DenseExchange
from hpctrain.trainer.entrypoint import run_training
from hpctrain.trainer.trainer_builder import ProcessGroupInfo, TrainCommandOptions
from hpctrain.transport.threads import run_threads
from tests.support.device_training import TREE
from tests.support.trained import trained

LIMIT = 1e-4


def test_the_residual_follows_clip_norm(tmp_path, monkeypatch):
    """Every step is clipped hard, so the usual factor halves from step to step."""
    factors, scale = [], DenseExchange.scale_residual

    def recorded(exchange, factor):
        factors.append(factor)
        scale(exchange, factor)

    monkeypatch.setattr(DenseExchange, "scale_residual", recorded)
    tree = TREE | {
        "train": {"steps": 4, "device": "cpu"},
        "exchange": {"wire_dtype": "int4"},
        "optimiser": {"clip_norm": LIMIT},
        "checkpoint": {"every_steps": 2},
    }
    reference = trained(tree, [0, 0])
    straight = sorted(factors)
    assert len(straight) == 2 * 4
    assert 0 < straight[0] < 100 * LIMIT

    factors.clear()
    options = TrainCommandOptions(out=reference.left_at(2, tmp_path / "run"), resume="auto")
    config = load_config_from_dict(tree)
    run_threads(2, lambda comm: run_training(ProcessGroupInfo(comm), config, options))
    assert len(factors) == 2 * 2
    assert set(factors) < set(straight)
