"""Base classes of configuration sections, and the sections that belong to no subpackage.

A section (a TOML table) is a frozen, strict pydantic model whose fields are the TOML keys. Its
`kind` key may name a user-defined function or class, which this module imports.
"""

from __future__ import annotations

import datetime
import functools
import importlib
import importlib.util
import inspect
import os
import re
import stat
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import pydantic
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator
from pydantic_core import PydanticCustomError, PydanticKnownError, core_schema

from hpctrain.errors import ConfigError
from hpctrain.units import parse_duration_s, parse_node_hour_budget

SECTION_ALIASES = {"optimizer": "optimiser", "regularizer": "regulariser"}
"""Maps the American spelling of a section's name to the canonical one."""
IMPORT_PATH_RE = r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*$"
"""Regular expression for a `kind` that names user code: "module:function", "module:Class.method".
"""


class Table(BaseModel):
    """Base class of a configuration section (one TOML table).

    Unknown keys and wrong types are rejected. A field's docstring is its help text.
    """

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        defer_build=True,
        validate_default=True,
        allow_inf_nan=False,
    )


def _coerce_to_seconds(value: object) -> object:
    """Convert a string or a TOML time to seconds; leave other values for pydantic to check.

    Raises:
        ValueError: The string is not a duration.
    """
    return parse_duration_s(value) if isinstance(value, str | datetime.time) else value


def _validate_node_hour_budget(value: object) -> str:
    """Check that a value is a budget such as "200 node-hours", and return it as a string.

    Raises:
        ValueError: The value is not such a budget.
    """
    parse_node_hour_budget(value)
    return str(value)


DurationS = Annotated[float, BeforeValidator(_coerce_to_seconds)]
"""A duration in seconds, written as a number or as "30m"."""
Precision = Literal["float32", "tf32", "bfloat16", "pytorch"]
"""With "pytorch", torch's settings stay, which by default allow TF32 only in cuDNN."""
MAX_THREADS = 4096
_LACKS_BUILD = "lacks the method build, which builds the implementation"


class Train(Table):
    """The [train] section: run length, device, numeric precision and model compilation."""

    epochs: float | None = Field(default=None, gt=0)
    """Number of epochs to train; fractions are allowed. Alternatively, set `samples`, `tokens`,
    `steps` or `budget`.
    """
    samples: int | None = Field(default=None, ge=1)
    """Number of training samples to process, over all ranks."""
    tokens: float | None = Field(default=None, ge=1)
    """Number of tokens of data.kind = "text" to train on, over all ranks, such as 2e9."""
    steps: int | None = Field(default=None, ge=1)
    """Number of optimizer steps to take."""
    budget: Annotated[str, BeforeValidator(_validate_node_hour_budget)] | None = None
    """Total allocation for all jobs of the run, such as "200 node-hours". The learning rate stays
    constant, then decays so that the decay ends as the budget runs out
    (docs/guides/slurm-and-pbs.md).
    """
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """The device to train on. "auto" uses one GPU per rank if there are GPUs, and the CPU
    otherwise.
    """
    share_gpus: bool = False
    """Let ranks share a GPU if a node has fewer GPUs than ranks. Sharing is slower and is meant for
    testing.
    """
    dtype: Literal["float32", "float64"] = "float32"
    """Data type of parameters, gradients and optimizer state."""
    precision: Literal["auto", "float32", "tf32", "bfloat16"] = "auto"
    """Mixed precision for float32 parameters on a GPU. tf32 rounds the inputs of matrix products to
    10 bits; bfloat16 runs forward and backward in bfloat16 where that is safe, and the rest in
    tf32. "auto" takes bfloat16 for text, images and pretrained models, except for regression, if
    all GPUs support it natively. Otherwise it leaves PyTorch's settings, and CPUs use float32.
    """
    chosen_precision: Precision | None = None
    """What precision = "auto" has chosen. A run saves this key, and a new run ignores it."""
    compile: bool = False
    """Compile the model with torch.compile; the first steps take longer."""
    recompute: bool = False
    """Activation checkpointing: keep only each layer's input and recompute the rest in the backward
    pass. Recomputing costs one more forward pass, and saves much memory in deep models.
    """
    deterministic: bool = False
    """Use only deterministic kernels. These kernels are slower, but a GPU needs them for a bitwise
    identical resume.
    """
    average: float = Field(default=0.0, ge=0, lt=1)
    """Maximum decay of an exponential moving average (EMA) of the weights, such as 0.999; 0 = off.
    Step t uses the decay (1 + t) / (10 + t) if that is smaller, so that the initial weights are
    soon forgotten: 0.98 after 500 steps, 0.999 from step 8,990 on. Evaluations and the final model
    use the average.
    """
    threads: int | None = Field(default=None, ge=1)
    """Torch threads per rank; by default OMP_NUM_THREADS, else the number of this rank's cores."""

    @model_validator(mode="after")
    def _check_settings(self) -> Train:
        """Check that exactly one training length is set, and validate `threads` and `precision`."""
        lengths = ("epochs", "samples", "steps", "tokens", "budget")
        set_keys = [k for k in lengths if getattr(self, k) is not None]
        if len(set_keys) != 1:
            raise ValueError(
                f"give exactly one of {', '.join(lengths)}; got {' and '.join(set_keys) or 'none'}"
            )
        if (self.threads or 0) > MAX_THREADS:
            raise ValueError(f"threads = {self.threads}: the limit is {MAX_THREADS:,}")
        if self.precision in ("tf32", "bfloat16") and self.dtype != "float32":
            raise ValueError(f'precision = "{self.precision}" needs dtype = "float32"')
        return self

    def precision_on(self, device_type: str) -> Precision:
        """Return the precision in which the run computes on "cpu" or on "cuda"."""
        if self.precision != "auto":
            return self.precision
        return "float32" if device_type == "cpu" else self.chosen_precision or "pytorch"


class TopologyConfig(Table):
    """The [topology] section: defines groups of ranks, which are the nodes by default."""

    groups: list[list[int]] | str = "node"
    """The groups that scope "group" refers to: "node", "numa", "switch", "world", "size:N" (N
    consecutive ranks each), "nodes:N" (N consecutive nodes), or lists of ranks that contain every
    rank once. Top-k gradients, and 4-bit gradients and rounds, are summed inside each group first.
    Only for that purpose, "auto" means SLURM's leaf switches, or else about √M of the M nodes each.
    From 16 nodes on, it merges neighboring switches into groups of at least four nodes.
    """
    simulated_nodes: int | None = Field(default=None, ge=2)
    """Treat the ranks of one machine as this many nodes, to try the methods that act between nodes.
    Consecutive ranks share a node, so 4 ranks on 3 nodes are 2+1+1. Traffic is counted as on such
    nodes, but no network is simulated. Cores, GPUs and node-hours remain those of one machine.
    """


class Evaluate(Table):
    """The [evaluate] section: when to evaluate on the validation set, and early stopping.

    There is always an evaluation at the end of the run.
    """

    every_epochs: float = Field(default=1.0, ge=0)
    """Evaluate every this many epochs; with 0, evaluation runs only at `every_steps` and at the end
    of the run.
    """
    every_steps: int | None = Field(default=None, ge=1)
    """Also evaluate every this many steps."""
    batch: int = Field(default=250, ge=1)
    """Number of validation samples per forward pass on each rank. `predict` uses it too. The
    default shrinks so that a batch takes at most 256 MiB, and to the size of a training pass
    unless the model is "logistic" or "mlp", or a sample is a vector of at most 256 floats.
    """
    replicas: Literal["never", "end", "always"] = "end"
    """With a [[sync]] section, when to evaluate each replica separately, in addition to the
    averaged model. Every replica processes the whole validation set.
    """
    metrics: str = Field(default="", pattern=f"{IMPORT_PATH_RE}|^$")
    """A custom metrics function, as "package.module:function". It receives all outputs and targets
    of the validation set in order, and returns a dictionary of numbers. The outputs come from the
    model's `predict` method, if it has one.
    """
    keep_best: str = ""
    """Save the model with the best validation metric as best.safetensors: the smallest "loss" or
    "rmse", or the largest "accuracy". A value of `metrics` or an entry of the model's
    `per_sample_loss` needs a sign: "-mae" selects the smallest value, and "+f1" the largest.
    """
    patience: int = Field(default=0, ge=0)
    """Early stopping: end the run after this many evaluations without improvement; 0 = never."""
    target: float | None = Field(default=None, allow_inf_nan=False)
    """End the run as complete once the metric of `keep_best` reaches this value. An accuracy is a
    fraction, such as 0.9.
    """

    @model_validator(mode="after")
    def _check_patience(self) -> Evaluate:
        if self.patience and not self.keep_best:
            raise ValueError(
                'patience needs keep_best, such as "loss", to name the metric to watch'
            )
        if self.target is not None and not self.keep_best:
            raise ValueError('target needs keep_best, such as "accuracy", to name its metric')
        if self.keep_best in ("+loss", "+rmse"):
            raise ValueError(f'keep_best = "{self.keep_best}" is the worst model; drop the plus')
        if self.keep_best in ("accuracy", "+accuracy") and not 0 <= (self.target or 0) <= 1:
            raise ValueError(f"target = {self.target:g} is no accuracy; give a fraction up to 1")
        return self

    @property
    def has_default_batch(self) -> bool:
        """True if `batch` may shrink. Only the default value does, even if it is set explicitly."""
        return bool(self.batch == type(self).model_fields["batch"].default)

    def batch_for(self, sample_values: int) -> int:
        """Return the batch size for samples of this many input and target values."""
        if not self.has_default_batch:
            return self.batch
        max_values = 2**26  # 256 MiB in float32
        return max(1, min(self.batch, max_values // sample_values))


class WatchdogConfig(Table):
    """The [watchdog] section: timeouts to warn about and to abort a run in which a rank hangs."""

    heartbeat_s: DurationS = Field(default=5.0, gt=0)
    """Interval at which each rank reports its progress to rank 0."""
    warn_s: DurationS = Field(default=60.0, gt=0)
    """When the run has hung for this many seconds, print a warning that names the waiting ranks and
    the missing ranks.
    """
    abort_s: DurationS = Field(default=1800.0, ge=0)
    """Abort all ranks (exit code 71) when the run has hung for this many seconds; 0 = never. A rank
    that stops sending heartbeats ends the run even with 0.
    """

    @model_validator(mode="after")
    def _check_timeout_order(self) -> WatchdogConfig:
        if 0 < self.abort_s <= self.warn_s:
            raise ValueError(
                f"abort_s = {self.abort_s:g}: it must be more than warn_s = {self.warn_s:g}, or 0 "
                "to never abort"
            )
        return self


class KindConfig(Table):
    """A configuration section whose `kind` key selects a built-in or custom implementation."""

    kind: str = ""
    """The implementation to use; a user-defined class is "package.module:Class"."""

    @model_validator(mode="before")
    @classmethod
    def _set_default_kind(cls, values: Any) -> Any:
        """Fill in a missing `kind` key with the import path of a user-defined config class.

        The path has the form "module:Class". Built-in classes keep their own default.
        """
        if isinstance(values, dict) and _is_user_config_class(cls):
            return {"kind": f"{cls.__module__}:{cls.__qualname__}"} | values
        return values

    @property
    def label(self) -> str:
        """The short name of the selected implementation, as used in metrics and checkpoints.

        It is the section's `kind` without the "module:" prefix.
        """
        return self.kind.rpartition(":")[2]

    def missing_build_error(self) -> ConfigError:
        """Return the error for a user's class that neither has nor inherits an implementation."""
        return ConfigError(f"the class {type(self).__name__} {_LACKS_BUILD}")


_CALL_SIGNATURES = {
    "model": "spec, **args",
    "data": "**args",
    "optimizer": "groups, lr=..., **args",
    "optimizer.group.kind": "parameters, lr=..., **args",
    "batch": "table, **args",
    "data.collate": "items",
    "data.train": "",
    "data.test": "",
    "evaluate.metrics": "outputs, targets",
    "lr.schedule": "epoch, epochs",
}
"""The arguments that hpctrain passes to a user-defined function, for error messages."""
_CUSTOM_CLASS_SECTIONS = ("exchange", "sync", "regularizer")
"""Sections whose `kind` may name a user-defined class. [batch] may too; it is listed above."""


def import_user_function(
    table: str, kind: str, /, *positional: Any, **keywords: Any
) -> Callable[..., Any]:
    """Import a user's function named in the configuration, and check its signature.

    Modules are searched on Python's path and then in the working directory, unless that is a
    world-writable folder such as /tmp.

    Args:
        table: The section for messages ("model", "data"), or a full key such as "data.collate".
        kind: "package.module:function".
        positional: The arguments that hpctrain passes.
        keywords: The section's `args`.

    Raises:
        ConfigError: The module or function is missing or belongs to the standard library
            (os:system), or the arguments do not match.
    """
    setting = f'{_dotted_kind_key(table)} = "{kind}"'
    function = import_user_object(setting, kind)
    if not callable(function):
        raise ConfigError(f"{setting} is {function!r}, not a function")
    try:
        inspect.signature(function).bind(*positional, **keywords)
    except TypeError as error:
        hint = "" if "." in table else f"; [{table}.args] must match its keyword arguments"
        raise ConfigError(
            f"{setting} does not take these arguments: {error}. It is called as "
            f"{kind.partition(':')[2]}({_CALL_SIGNATURES[table] if positional else '**args'}){hint}"
        ) from error
    except ValueError:
        pass  # some functions written in C have no signature
    return function  # type: ignore[no-any-return] # whatever the user's function is


def import_user_object(setting: str, kind: str) -> Any:
    """Import a user's function or class from its "package.module:name" path.

    Raises:
        ConfigError: The module or attribute is missing, or belongs to the standard library.
    """
    module_name, _, name = kind.partition(":")
    _add_cwd_to_sys_path()
    if _is_stdlib_module(module_name):
        raise _stdlib_forbidden_error(setting)
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        package, _, attribute = (error.name or "").rpartition(".")
        # True if the named module or its parent package is missing; False if the missing module is
        # one that the named module imports.
        is_missing = f"{module_name}.".startswith(f"{error.name}.")
        if is_missing and package in sys.modules and hasattr(sys.modules[package], attribute):
            path = f"{module_name.removeprefix(f'{package}.')}.{name}"
            raise ConfigError(
                f'{setting}: {error.name} is not a module; write "{package}:{path}"'
            ) from error
        raise ConfigError(
            f"{setting}: {error}. Python must find the module on every rank: start in its folder "
            "(not in one where everybody may put files, such as /tmp), install it, or set "
            "PYTHONPATH"
        ) from error
    try:
        target: Any = module
        # Check every attribute along the path, or "mine:os.system" would reach the standard
        # library.
        for part in name.split("."):
            if target is not module and _is_stdlib_object(target):
                raise _stdlib_forbidden_error(setting)
            target = getattr(target, part)
    except AttributeError as error:
        if module_name == "__main__":
            raise ConfigError(
                f"{setting}: a notebook or script defines {name}, and this is another process, "
                "which cannot import it (nor can data.workers). Put it into a file, such as "
                f'mine.py, import mine, and pass mine.{name} or "mine:{name}"'
            ) from None
        raise ConfigError(
            f'{setting}: {error}. Write "package.module:name" with a function or class that the '
            "module defines"
        ) from error
    unwrapped = target
    while isinstance(unwrapped, functools.partial):
        unwrapped = unwrapped.func
    is_function_or_class = inspect.isroutine(unwrapped) or inspect.isclass(unwrapped)
    if is_function_or_class and _is_stdlib_module(unwrapped.__module__):
        raise _stdlib_forbidden_error(setting)
    return target


@dataclass(frozen=True)
class TaggedConfigUnion:
    """Pydantic annotation for a union of configuration classes, discriminated by their `kind` key.

    A class's validator is built on first use, since a run needs only one member of each union. If a
    member is the base class of a subpackage's sections, `kind` may name a user-defined subclass. If
    a member has no default `kind`, it may name a function, which that member calls.
    """

    table: str
    """The section's name for error messages, such as "exchange" or "sync"."""
    default: str | None = None
    """The kind to use if the section has no `kind` key."""

    def __get_pydantic_core_schema__(
        self, source: Any, handler: pydantic.GetCoreSchemaHandler
    ) -> core_schema.CoreSchema:
        """Return a pydantic schema that validates a section with the class its `kind` selects."""
        members = get_args(source)

        def validate(value: Any) -> Any:
            if isinstance(value, members):
                return value
            return self._select_config_class(value, members).model_validate(value)

        return core_schema.no_info_plain_validator_function(
            validate,
            serialization=core_schema.simple_ser_schema("any"),
            metadata={"members": members},
        )

    def __get_pydantic_json_schema__(
        self, schema: core_schema.CoreSchema, handler: pydantic.GetJsonSchemaHandler
    ) -> dict[str, Any]:
        """Return the union's JSON schema: one of the members, with any keys for a custom class."""
        all_members = schema["metadata"]["members"]
        allows_custom = any(map(_is_user_config_class, all_members))
        # If the union has a config class for user functions, that class's schema also stands for
        # user-defined classes, so their base class is left out.
        has_function = any(map(_names_user_function, all_members))
        members = [m for m in all_members if not (_is_user_config_class(m) and has_function)]
        union = core_schema.union_schema([_pydantic_schema_with_ref(m) for m in members])
        references = handler(union)["anyOf"]
        for member, reference in zip(members, references, strict=True):
            if _is_user_config_class(member) or (_names_user_function(member) and allows_custom):
                definition = handler.resolve_ref_schema(reference)
                definition["additionalProperties"] = True
                definition["properties"]["kind"] = {"type": "string", "pattern": IMPORT_PATH_RE}
                definition["required"] = sorted({*definition.get("required", ()), "kind"})
        return {"oneOf": references}

    def _select_config_class(self, value: Any, members: Sequence[type[Table]]) -> type[Table]:
        """Return the configuration class that the `kind` key of a section selects.

        Raises:
            PydanticKnownError: The `kind` is missing or unknown.
            PydanticCustomError: The `kind` names something unusable; the message says why.
        """
        kind = value.get("kind", self.default) if isinstance(value, dict) else None
        if kind is None:
            raise PydanticKnownError("union_tag_not_found", {"discriminator": "kind"})
        fixed = (m for m in members if not _names_user_function(m) and not _is_user_config_class(m))
        builtin = {member.model_fields["kind"].default: member for member in fixed}
        if kind in builtin:
            return builtin[kind]
        if not isinstance(kind, str) or ":" not in kind:
            word = "function" if any(map(_names_user_function, members)) else "Class"
            custom = [f"package.module:{word}"] if len(builtin) < len(members) else []
            context = {"discriminator": "kind", "tag": str(kind)}
            context["expected_tags"] = ", ".join(f"'{name}'" for name in [*builtin, *custom])
            raise PydanticKnownError("union_tag_invalid", context)
        if ".py:" in kind and re.fullmatch(IMPORT_PATH_RE, kind):
            message = f'{self.table}.kind = "{kind}": write "{kind.replace(".py:", ":")}"'
            # "own" is the type of errors whose text hpctrain writes, and "{why}" is the template.
            raise PydanticCustomError("own", "{why}", {"why": message})
        function = next(filter(_names_user_function, members), None)
        base = next(filter(_is_user_config_class, members), None)
        if base is None:
            assert function is not None
            return function
        return self._import_user_config_class(value, kind, base, function)

    def _import_user_config_class(
        self, value: Mapping[str, Any], kind: str, base: type[Table], function: type[Table] | None
    ) -> type[Table]:
        """Import the user-defined config class that a section's `kind` names as "module:Class".

        If `kind` names something else, such as a plain function, the result is `function`: the
        built-in config class that calls a user's function, if the union has one.
        """
        setting = f'{self.table}.kind = "{kind}"'
        try:
            target = import_user_object(setting, kind)
        except ConfigError as error:
            # If all of the section's keys fit the config class for user functions, assume that
            # `kind` names a function rather than a class.
            if function and function.model_fields.keys() >= value.keys():
                return function  # the import fails again, and is reported, when training starts
            raise PydanticCustomError("own", "{why}", {"why": str(error)}) from None
        if function and not (inspect.isclass(target) and issubclass(target, Table)):
            return function
        if problem := _explain_invalid_config_class(target, base):
            raise PydanticCustomError("own", "{why}", {"why": f"{setting} {problem}"})
        return target  # type: ignore[no-any-return] # a subclass of `base`


def _pydantic_schema_with_ref(table: type[Table]) -> core_schema.CoreSchema:
    """Return a config class's pydantic core schema, with a `ref` entry added.

    The generated JSON schema defines the class under that reference.
    """
    table.model_rebuild()
    schema: Any = dict(table.__pydantic_core_schema__)
    ref = {"ref": f"{table.__module__}.{table.__qualname__}:{id(table)}"}
    if schema["type"] == "definitions":
        return schema | {"schema": schema["schema"] | ref}  # type: ignore[no-any-return]
    return schema | ref  # type: ignore[no-any-return]


def _explain_invalid_config_class(target: Any, base: type[Table]) -> str:
    """Explain why an imported object cannot serve as a user-defined config class.

    It must be a subclass of `base` with an implementation, and without its own `kind` field.
    Returns "" if it is.
    """
    if not inspect.isclass(target) or not issubclass(target, base):
        actual = "another class" if inspect.isclass(target) else f"a {type(target).__name__}"
        package = base.__module__.removesuffix(".config")
        return (
            f"is {actual}; write a class that derives from {package}.{base.__name__}, with the "
            "section's keys as its fields"
        )
    if not _is_user_config_class(target):
        return "has a field `kind`: remove it; the class is identified by its import path"
    parents = [parent for parent in target.__mro__ if issubclass(parent, base)]
    extends_builtin = not all(map(_is_user_config_class, parents))
    if not hasattr(target, "build") and not extends_builtin:
        return _LACKS_BUILD
    return ""


def _is_user_config_class(table: type[Table]) -> bool:
    """Return True if a config class is user-defined, or is the base that users derive from.

    Unlike built-in classes, these have "" as the default of their `kind` field.
    """
    return bool(table.model_fields["kind"].default == "")


def _names_user_function(table: type[Table]) -> bool:
    """Return True if a config class stands for a user's function, named as "module:function".

    Such a class has no default for its `kind` field, which holds the import path.
    """
    return table.model_fields["kind"].is_required()


def find_user_config_class(kind: object) -> type[Table] | None:
    """Look up a user-defined config class by its "module:Class" path, without importing.

    Returns None if the module is not imported yet or has no such config class.
    """
    module, _, name = str(kind).partition(":")
    target = getattr(sys.modules.get(module), name, None) if name else None
    return target if inspect.isclass(target) and issubclass(target, Table) else None


def find_external_functions(tree: Mapping[str, Any], near: Path) -> Iterator[str]:
    """Find the functions that a configuration would import from outside the user's folders.

    Nothing is imported.

    Args:
        tree: The parsed configuration.
        near: A folder whose modules are not reported, like those of the working directory.

    Yields:
        A string with the key, the function and its file, for each such function.
    """
    _add_cwd_to_sys_path()
    by_alias = {alias: tree[name] for alias, name in SECTION_ALIASES.items() if name in tree}
    tree = {**tree, **by_alias}
    for key in map(_dotted_kind_key, (*_CALL_SIGNATURES, *_CUSTOM_CLASS_SECTIONS)):
        for kind in _values_at_key_path(tree, key.split(".")):
            if isinstance(kind, str) and re.fullmatch(IMPORT_PATH_RE, kind):
                location = _locate_module(kind.partition(":")[0])
                if location is None or location.parent not in (near.resolve(), Path.cwd()):
                    yield f'{key} = "{kind}"' + (f" ({location})" if location else "")


def _values_at_key_path(tree: Any, path: Sequence[str]) -> Iterator[Any]:
    """Yield the values at a key path of the configuration, descending into lists of sections."""
    if not path:
        yield tree
    elif isinstance(tree, list):
        for section in tree:
            yield from _values_at_key_path(section, path)
    elif isinstance(tree, Mapping):
        yield from _values_at_key_path(tree.get(path[0]), path[1:])


def _dotted_kind_key(table: str) -> str:
    """Return the dotted configuration key that selects a section's implementation.

    The section name "model" gives "model.kind"; a key that already has a dot is returned unchanged.
    """
    return table if "." in table else f"{table}.kind"


def _add_cwd_to_sys_path() -> None:
    """Append the working directory to `sys.path`, unless it is a shared folder such as /tmp."""
    mode = os.stat(".").st_mode
    # In a sticky, world-writable folder, anybody could place a module that would be imported.
    is_shared = mode & stat.S_ISVTX and mode & stat.S_IWOTH
    if not is_shared and os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.append(os.getcwd())


def _locate_module(module: str) -> Path | None:
    """Return the file or folder of a module's top-level package, or None. Imports nothing."""
    name = module.partition(".")[0]
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:  # __main__ has no spec
        file = getattr(sys.modules[name], "__file__", None)
    else:
        folders = list(spec.submodule_search_locations or ()) if spec else []
        if folders:
            file = folders[0]
        elif spec and spec.has_location:
            file = spec.origin
        else:
            file = None
    return Path(file).resolve() if file else None


def _is_stdlib_module(module: str | None) -> bool:
    """Return True if a module is in the standard library and no user's file shadows it."""
    if not module or module.partition(".")[0] not in sys.stdlib_module_names:
        return False
    location = _locate_module(module)
    return location is None or location.is_relative_to(Path(os.__file__).parent.resolve())


def _is_stdlib_object(owner: Any) -> bool:
    """Return True for a module, class or instance from Python's standard library."""
    if inspect.ismodule(owner):
        return _is_stdlib_module(owner.__name__)
    return _is_stdlib_module((owner if inspect.isclass(owner) else type(owner)).__module__)


def _stdlib_forbidden_error(setting: str) -> ConfigError:
    """Build the error for a configuration that names code from Python's standard library.

    Such code, `os:system` for example, is not allowed as a user-defined function or class.
    """
    return ConfigError(
        f"{setting}: functions of Python's standard library are not allowed. Name your own, in "
        "a file not named like a standard module, or one from a package such as torchvision"
    )
