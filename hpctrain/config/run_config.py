"""The top-level pydantic model of a run configuration, with its cross-section checks."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import AfterValidator, Field, ValidationInfo, field_validator, model_validator

from hpctrain.batch import BatchConfig, Fixed
from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.config_base import Evaluate, Table, TopologyConfig, Train, WatchdogConfig
from hpctrain.data import DataConfig, Text
from hpctrain.errors import UsageError
from hpctrain.exchange import Dense, ExchangeConfig, Topk
from hpctrain.models import CustomModel, ModelConfig
from hpctrain.models.lora_config import Lora
from hpctrain.optimizer import AdamW, OptimizerConfig, Sgd
from hpctrain.regularize import RegularizerConfig, require_fit
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.run_names import make_run_name
from hpctrain.sync import Average, SyncConfig
from hpctrain.sync.config import expand_preset, is_preset
from hpctrain.sync.rule_order import check_rule_order, scopes_in_use
from hpctrain.transport.network_hierarchy import check_rank_groups_config

if TYPE_CHECKING:
    from hpctrain.data.spec import Spec

IS_SAVED_CONFIG = "is_saved_config"
"""Key in pydantic's validation context, set to True when a run's saved settings are validated.

Saved settings skip the checks that only a new run has to pass.
"""
_SHORT_ROW_VALUES = 256
_EVAL_METRICS = ("loss", "accuracy", "rmse")


def _validate_run_name(name: str) -> str:
    if not name.strip() or "/" in name:
        raise ValueError(
            'names a folder below runs/, so it must not be empty or contain "/"; use --out for '
            "a folder elsewhere"
        )
    return make_run_name(name)


class Run(Table):
    """The configuration of one training run, with one field per TOML section."""

    name: Annotated[str, AfterValidator(_validate_run_name)] = "run"
    """Name of the run folder. The default is the name of the configuration file without its
    extension. Spaces become "-". If the name has non-ASCII characters or more than 64 characters,
    its Latin letters are kept and a hash is appended: "Müller" becomes "Muller-HASH", a Cyrillic or
    Chinese name "run-HASH". A name given with `--out` is used unchanged.
    """
    seed: int = Field(default=0, ge=0, lt=2**32)
    """Seed of the initial parameters, sample order, augmentation and dropout."""
    data: DataConfig
    model: ModelConfig
    lora: Lora | None = None
    optimiser: OptimizerConfig = Sgd()
    lr: LrConfig
    batch: BatchConfig = Fixed(batch_global=128)
    exchange: ExchangeConfig = Dense()
    sync: list[SyncConfig] = []
    """Methods that synchronize the parameters of model replicas, innermost scope first."""
    topology: TopologyConfig = TopologyConfig()
    regulariser: list[RegularizerConfig] = []
    """Regularizers that are added to the loss or the gradient; each kind at most once."""
    train: Train
    evaluate: Evaluate = Evaluate()
    checkpoint: CheckpointConfig = CheckpointConfig()
    record: RecordConfig = RecordConfig()
    watchdog: WatchdogConfig = WatchdogConfig()

    @property
    def has_full_mean_gradient(self) -> bool:
        """True if every rank holds the exact, complete mean gradient once gradients are averaged.

        That is not so with lossy compression or a sharded optimizer.
        """
        return self.exchange.exact and not self.optimiser.sharded

    @property
    def needs_gradient_noise(self) -> bool:
        """True if the batch size policy or the learning rate uses measured gradient noise."""
        # "epoch" is DiveBatch's estimate, which sums the noise measurements of a whole epoch.
        return bool(self.batch.needs & {"noise", "epoch"}) or self.lr.kind == "adascale"

    @property
    def is_asynchronous(self) -> bool:
        """True if model replicas train at their own pace, so their step counts may differ."""
        return any(rule.own_pace for rule in self.sync)

    @property
    def length(self) -> Train:
        """The [train] section, with a length in tokens rounded up to whole samples."""
        if not (self.train.tokens and isinstance(self.data, Text)):
            return self.train
        samples = math.ceil(self.train.tokens / self.data.context)
        return self.train.model_copy(update={"samples": samples})

    @model_validator(mode="before")
    @classmethod
    def _default_lr_schedule_to_wsd(cls, tree: Any) -> Any:
        """Default the learning rate schedule to warmup-stable-decay if `train.budget` is set.

        With a budget, the number of steps is not known in advance.
        """
        match tree:
            case {"train": {"budget": _}, "lr": dict(lr)}:
                return {**tree, "lr": {"schedule": "wsd"} | lr}
        return tree

    @model_validator(mode="before")
    @classmethod
    def _default_replicas_to_nodes(cls, tree: Any) -> Any:
        """Make each node a replica if a [[sync]] preset is used and the exchange has no scope."""
        match tree:
            case {"sync": list(rules)} if any(map(is_preset, rules)):
                exchange = tree.get("exchange", {})
                if isinstance(exchange, dict) and exchange.get("kind") != "none":
                    return {**tree, "exchange": {"scope": "node"} | exchange}
        return tree

    @model_validator(mode="after")
    def _default_to_gradients(self) -> Run:
        """Default top-k's `gives` to "gradient" where the optimizer needs that.

        Top-k cannot run an optimizer class itself, and its rule for Adam works on gradients.
        """
        topk = self.exchange
        if not isinstance(topk, Topk):
            return self
        uses_adam_rule = isinstance(self.optimiser, AdamW) and topk.rule == "auto" and topk.feedback
        if uses_adam_rule or not isinstance(self.optimiser, Sgd | AdamW):
            # pydantic forbids assignment to the fields of a frozen class such as this one.
            vars(self)["exchange"] = topk.with_default_gives("gradient")
        return self

    @field_validator("sync")
    @classmethod
    def _expand_presets(cls, rules: list[SyncConfig]) -> list[SyncConfig]:
        return [expand_preset(rule) for rule in rules]

    @model_validator(mode="after")
    def _check_default_batch_size(self) -> Run:
        """Check the default of `batch_global`; the section itself checks only a given value."""
        try:
            self.batch.check_initial_size()
        except ValueError as error:
            raise ValueError(f"[batch] {error}") from None
        return self

    @model_validator(mode="after")
    def _check_section_compatibility(self, info: ValidationInfo) -> Run:
        """Raise a `ValueError` if settings from different sections contradict each other."""
        self.exchange.require_fit(self.train, self.optimiser)
        self.lr.check_schedule_fits_budget(self.train)
        self.model.check_data_config(self.data)
        if self.train.tokens and not isinstance(self.data, Text):
            raise ValueError(
                'train.tokens needs the equally long samples of data.kind = "text"; for '
                f'"{self.data.kind}", give train.epochs, samples or steps'
            )
        is_pretrained = isinstance(self.model, CustomModel) and self.model.uses_from_pretrained
        if self.lora and not is_pretrained:
            raise ValueError(
                "[lora] adapts a pretrained Hugging Face model, and model.kind is "
                f'"{self.model.kind}". Name a method such as '
                '"transformers:AutoModelForCausalLM.from_pretrained", or drop [lora] and call '
                "peft.get_peft_model in your model function"
            )
        require_fit(self.regulariser, self.exchange.gives)
        if self.sync and self.exchange.scope == "world":
            raise ValueError(
                "[[sync]] rules synchronize replicas, and an exchange over all ranks keeps one "
                "replica only: "
                'set exchange.kind = "none", or exchange.scope = "node", or drop the rules'
            )
        if not self.sync and self.exchange.scope != "world":
            raise ValueError(
                "the exchange does not average the gradients over all ranks, and there is no "
                "[[sync]] rule, so the replicas would never be synchronized; add a rule, such as "
                '[[sync]] kind = "average", or choose another exchange or scope. To resume a run '
                "that has such rules, use its own settings: hpctrain train --resume RUN"
            )
        if len({rule.own_pace for rule in self.sync}) > 1:
            raise ValueError(
                "some [[sync]] rules let ranks make unequal numbers of steps, and others "
                "synchronize after a fixed number of steps of every rank: ranks would wait for "
                'each other for ever. Set unit = "total_steps" for the synchronous rules, or drop '
                "asynchronous and unit from all"
            )
        if not (info.context or {}).get(IS_SAVED_CONFIG):
            self._check_replica_sync_settings()
        if self.optimiser.sharded and (self.exchange.kind != "dense" or self.sync):
            raise ValueError(
                "optimizer.sharded = true shards the optimizer over ranks that train one model by "
                'dense all-reduce: set exchange.kind = "dense" and drop [[sync]], or drop the key'
            )
        if self.train.average and self.sync:
            raise ValueError(
                "train.average needs a single model, but [[sync]] trains several replicas, "
                "and already evaluates their mean: remove train.average or the [[sync]] rules"
            )
        if self.train.precision == "tf32" and self.train.device == "cpu":
            raise ValueError('train.precision = "tf32" needs train.device = "cuda" or "auto"')
        if self.lr.kind == "adascale" and self.optimiser.kind != "sgd":
            problem = 'lr.kind = "adascale" works only with optimizer.kind = "sgd"'
            raise ValueError(f'{problem}; with "{self.optimiser.kind}" set lr.kind = "sqrt"')
        if self.batch.metric == "optimizer":
            self._check_optimizer_metric()
        exact = self.has_full_mean_gradient and self.exchange.scope == "world"
        self.batch.require_fit(self.train, self.lr, exact=exact, own_pace=self.is_asynchronous)
        if not (info.context or {}).get(IS_SAVED_CONFIG):
            self._check_startup_requirements()
        return self

    def eval_batch(self, ranks: int, spec: Spec) -> int:
        """Return `evaluate.batch`, whose default shrinks to a training pass on `ranks` ranks.

        The activations of a pass can be far larger than its samples, as logits are.
        """
        size = self.evaluate.batch_for(spec.sample_values)
        # The activations of plain linear layers are small beside their gradients, and so are those
        # of a few numbers. Smaller passes would only be slower.
        is_vector = len(spec.input_shape) == 1 and spec.input_dtype == "float32"
        is_short_row = is_vector and not spec.by_name and spec.sample_values <= _SHORT_ROW_VALUES
        is_small = is_short_row or self.model.kind in ("logistic", "mlp")
        if self.evaluate.has_default_batch and not is_small:
            share = math.ceil(self.batch.batch_global / ranks)
            size = min(size, share, self.batch.micro_batch or share)
        return size

    def depends_on_detected_hardware(self) -> bool:
        """Return True if ranks are grouped by switch or NUMA domain, known only inside a job."""
        used = self.communication_group_names()
        if "group" in used and isinstance(self.topology.groups, str):
            used.add(self.topology.groups)
        return bool(used & {"switch", "numa"})

    def communication_group_names(self) -> set[str]:
        """Return the names of the groups of ranks that communicate, such as "node" or "world".

        These are the groups within which gradients are averaged or parameters are synchronized.
        """
        return scopes_in_use([self.exchange, *self.sync])

    def _check_optimizer_metric(self) -> None:
        """Reject settings under which batch.metric = "optimizer" cannot read second moments."""
        self.optimiser.check_keeps_second_moments()
        if self.exchange.gives == "update":
            raise ValueError(
                'batch.metric = "optimizer" cannot read the second moments of exchange.gives = '
                '"update"; remove batch.metric, or set exchange.gives = "gradient"'
            )
        if any(rule.momentum == "reset" for rule in self.sync):
            raise ValueError(
                'batch.metric = "optimizer" needs the second moments, which sync.momentum = '
                '"reset" clears in every round; drop one of the two'
            )

    def _check_startup_requirements(self) -> None:
        """Reject settings that would otherwise fail only when the job starts, after queueing."""
        for rule in self.sync:
            rule.require_dtype(self.train.dtype)
        if self.is_asynchronous and (self.needs_gradient_noise or self.batch.measure == "on"):
            key = 'lr.kind = "adascale"' if self.needs_gradient_noise else 'batch.measure = "on"'
            raise ValueError(
                f"{key} compares the gradients that all ranks take at the same step, and a "
                "[[sync]] rule lets them run asynchronously: drop the key, or set the rule's "
                "unit to steps and asynchronous to false"
            )
        if self.data.drop_last and self.is_asynchronous:
            raise ValueError(
                "data.drop_last needs ranks that reach the end of an epoch together, and a "
                "[[sync]] rule lets them run asynchronously: drop one of the two"
            )
        best = self.evaluate.keep_best
        has_own_metrics = self.evaluate.metrics or isinstance(self.model, CustomModel)
        if not has_own_metrics and best.lstrip("+-") not in ("", *_EVAL_METRICS):
            raise ValueError(
                f'evaluate.keep_best = "{best}": an evaluation gives {", ".join(_EVAL_METRICS)}; '
                "other metrics need a function in evaluate.metrics"
            )
        # Top-k routes its messages by `topology.groups`, and exchange.kind = "auto" may select
        # top-k.
        if "group" in self.communication_group_names() or self.exchange.kind in ("topk", "auto"):
            scopes = [self.exchange.scope, *(rule.scope for rule in self.sync)]
            try:
                check_rank_groups_config(self.topology.groups, scopes)
            except UsageError as error:
                raise ValueError(f"invalid topology.groups: {error}") from None

    def _check_replica_sync_settings(self) -> None:
        """Reject ways of synchronizing model replicas that would silently compute a wrong result.

        It checks the [[sync]] sections against each other, and against the gradient and optimizer
        settings.
        """
        check_rule_order(self.sync)
        modes = {rule.momentum for rule in self.sync} - {"keep"}
        if modes and self.exchange.gives == "update":
            raise ValueError(
                f'sync.momentum = "{min(modes)}" cannot change the momentum of exchange.gives = '
                '"update"; remove sync.momentum, or set exchange.gives = "gradient"'
            )
        weighted = any(isinstance(rule, Average) and rule.weights != "equal" for rule in self.sync)
        if weighted and self.exchange.gives == "update":
            raise ValueError(
                'sync.weights = "inverse_gradient_norm" needs the gradient of a whole replica, and '
                'exchange.gives = "update" keeps none: set exchange.gives = "gradient"'
            )
        if "mix" in modes and not self.optimiser.has_flat_state:
            raise ValueError(
                'sync.momentum = "mix" cannot mix the state of an optimizer class, or of an '
                '[[optimizer.group]]; set "keep" or "reset"'
            )
