"""One training run as its tables: the model that every configuration is validated against."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import AfterValidator, Field, ValidationInfo, model_validator

from hpctrain.batch import BatchConfig, Fixed
from hpctrain.batch.lr_schedule import LrConfig
from hpctrain.config_base import Evaluate, Table, TopologyConfig, Train, WatchdogConfig
from hpctrain.data import DataConfig
from hpctrain.errors import UsageError
from hpctrain.exchange import Dense, ExchangeConfig
from hpctrain.models import ModelConfig
from hpctrain.optimiser import OptimiserConfig, Sgd
from hpctrain.regularise import RegulariserConfig, require_fit
from hpctrain.runs.config import CheckpointConfig, RecordConfig
from hpctrain.runs.run_names import name_for
from hpctrain.sync import Average, SyncConfig
from hpctrain.transport.hierarchy import require_valid_groups

OF_A_RUN = "of a run"
"""In the validation's context: whether a run has begun with these settings, and keeps its rules."""
_EVALUATED = ("loss", "accuracy", "rmse")


def _name(given: str) -> str:
    if not given.strip() or "/" in given:
        raise ValueError("names a folder below runs/; --out names one elsewhere")
    return name_for(given)


class Run(Table):
    """One training run: a field per TOML table."""

    name: Annotated[str, AfterValidator(_name)] = "run"
    """Names the run folder; by default the file's stem. A blank becomes "-". A name beyond ASCII or
    64 characters keeps its Latin letters and gains a hash: "Müller" becomes "Muller-HASH", a
    Cyrillic or Chinese name "run-HASH". `--out` takes any name as it is."""
    seed: int = Field(default=0, ge=0, lt=2**32)
    """Of initial parameters, sample order, augmentation and dropout."""
    data: DataConfig
    model: ModelConfig
    optimiser: OptimiserConfig = Sgd()
    lr: LrConfig
    batch: BatchConfig = Fixed(batch_global=128)
    exchange: ExchangeConfig = Dense()
    sync: list[SyncConfig] = []
    """Rules that reconcile parameters, innermost scope first."""
    topology: TopologyConfig = TopologyConfig()
    regulariser: list[RegulariserConfig] = []
    """What is added to the loss or the gradient; each kind once."""
    train: Train
    evaluate: Evaluate = Evaluate()
    checkpoint: CheckpointConfig = CheckpointConfig()
    record: RecordConfig = RecordConfig()
    watchdog: WatchdogConfig = WatchdogConfig()

    @property
    def leaves_mean(self) -> bool:
        """Whether every rank holds the mean gradient of a step after its exchange."""
        return self.exchange.exact and not self.optimiser.sharded

    @property
    def needs_noise(self) -> bool:
        """Whether the batch policy or the step size goes by measured gradients. Local."""
        return bool(self.batch.needs & {"noise", "epoch"}) or self.lr.kind == "adascale"

    @property
    def own_pace(self) -> bool:
        """Whether [[sync]] rules let replicas make unequal numbers of steps. Local."""
        return any(rule.own_pace for rule in self.sync)

    @model_validator(mode="before")
    @classmethod
    def _falls_with_its_budget(cls, tree: Any) -> Any:
        """A run with train.budget has lr.schedule = "wsd", unless it says another."""
        match tree:
            case {"train": {"budget": _}, "lr": dict(lr)}:
                return {**tree, "lr": {"schedule": "wsd"} | lr}
        return tree

    @model_validator(mode="after")
    def _combinations(self, info: ValidationInfo) -> Run:
        self.exchange.require_fit(self.train, self.optimiser)
        self.lr.require_fit(self.train)
        self.model.require_fit_to(self.data)
        require_fit(self.regulariser, self.exchange.gives)
        if self.sync and self.exchange.scope == "world":
            raise ValueError(
                "[[sync]] rules reconcile replicas, and an exchange over all ranks keeps one: set "
                'exchange.kind = "none", or exchange.scope = "node", or drop the rules'
            )
        if not self.sync and self.exchange.scope != "world":
            raise ValueError(
                "without a [[sync]] rule the ranks would train apart for ever; add one, such as "
                '[[sync]] kind = "average", or choose another exchange or scope'
            )
        if len({rule.own_pace for rule in self.sync}) > 1:
            raise ValueError(
                "some [[sync]] rules let ranks make unequal numbers of steps, and others meet "
                "after so many steps of every rank: ranks would wait for each other for ever. Set "
                'unit = "total_steps" for the rules that meet, or drop asynchronous and unit from '
                "all"
            )
        if not (info.context or {}).get(OF_A_RUN):
            self._require_right_rules()
        if self.optimiser.sharded and (self.exchange.kind != "dense" or self.sync):
            raise ValueError(
                "optimiser.sharded = true divides the optimiser over ranks that train one model by "
                'dense sums: set exchange.kind = "dense" and drop [[sync]], or drop the key'
            )
        if self.train.average and self.sync:
            raise ValueError(
                "train.average is of one model, and [[sync]] keeps several, whose mean is measured "
                "anyway: drop one of the two"
            )
        if self.train.precision == "tf32" and self.train.device == "cpu":
            raise ValueError('train.precision = "tf32" needs train.device = "cuda" or "auto"')
        if self.lr.kind == "adascale" and self.optimiser.kind != "sgd":
            raise ValueError(
                f'lr.kind = "adascale" is a rule for optimiser.kind = "sgd"; with '
                f'"{self.optimiser.kind}" set lr.kind = "sqrt"'
            )
        self.batch.require_fit(
            self.train,
            self.lr,
            exact=self.leaves_mean and self.exchange.scope == "world",
            own_pace=self.own_pace,
        )
        if not (info.context or {}).get(OF_A_RUN):
            self._require_startable()
        return self

    def scopes(self) -> set[str]:
        """Return the scopes that the exchange and the [[sync]] rules name. Local."""
        return {self.exchange.scope, *(rule.scope for rule in self.sync)}

    def _require_startable(self) -> None:
        """Refuse what a start would refuse later, after the wait in the queue."""
        for rule in self.sync:
            rule.require_dtype(self.train.dtype)
        if self.own_pace and (self.needs_noise or self.batch.measure == "on"):
            key = 'lr.kind = "adascale"' if self.needs_noise else 'batch.measure = "on"'
            raise ValueError(
                f"{key} compares the gradients that all ranks take at the same step, and a "
                "[[sync]] rule lets them go at their own pace: drop the key, or set the rule's "
                "unit to steps and asynchronous to false"
            )
        best = self.evaluate.keep_best
        if not self.evaluate.metrics and best.removeprefix("-") not in ("", *_EVALUATED):
            raise ValueError(
                f'evaluate.keep_best = "{best}": an evaluation gives {", ".join(_EVALUATED)}; '
                "other numbers need a function in evaluate.metrics"
            )
        if "group" in self.scopes():
            try:
                require_valid_groups(self.topology.groups)
            except UsageError as error:
                raise ValueError(f"topology.groups: {error}") from None

    def _require_right_rules(self) -> None:
        """Refuse [[sync]] rules that would not do what they say."""
        if inner := next((rule for rule in self.sync[:-1] if rule.counts_from_start), None):
            raise ValueError(
                f'[[sync]] kind = "{inner.kind}" goes by where its round began, and would take '
                "the moves of the rules after it for work of its replicas: put it last, or a plain "
                "average without outer in its place"
            )
        moved = {rule.momentum for rule in self.sync} - {"keep"}
        if moved and self.exchange.gives == "update":
            raise ValueError(
                f'sync.momentum = "{min(moved)}" does not reach the momentum of exchange.gives = '
                '"update"; drop it, or set exchange.gives = "gradient"'
            )
        weighted = any(isinstance(rule, Average) and rule.weights != "equal" for rule in self.sync)
        if weighted and self.exchange.gives == "update":
            raise ValueError(
                'sync.weights = "inverse_gradient_norm" needs the gradient of a whole replica, and '
                'exchange.gives = "update" keeps none: set exchange.gives = "gradient"'
            )
        if "mix" in moved and not self.optimiser.remembers_vectors:
            raise ValueError(
                'sync.momentum = "mix" does not know the memory of a class, or of an '
                '[[optimiser.group]]; set "keep" or "reset"'
            )
