"""What every configuration table is made of, and the tables that belong to no room.

A table is a frozen, strict pydantic model whose fields are TOML keys. A `kind` may also name a
function of the user's own.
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

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    model_validator,
)
from pydantic_core import PydanticCustomError, PydanticKnownError, core_schema

from hpctrain.errors import ConfigError
from hpctrain.units import node_seconds, seconds

PATTERN = r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*$"
"""Of a `kind` that names a function: "module:function", or "module:Class.method"."""


class Table(BaseModel):
    """One TOML table. Unknown keys and wrong types are refused; a field's docstring is its help."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        defer_build=True,
        validate_default=True,
        allow_inf_nan=False,
    )


def parse_duration_s(given: object) -> object:
    """`seconds` of a text or a TOML time; anything else as it is, for pydantic to judge. Local.

    Raises:
        ValueError: the text is no duration.
    """
    return seconds(given) if isinstance(given, str | datetime.time) else given


def parse_budget(given: object) -> str:
    """A text that `node_seconds` reads, as it is. Local.

    Raises:
        ValueError: it is none.
    """
    node_seconds(given)
    return str(given)


DurationS = Annotated[float, BeforeValidator(parse_duration_s)]
"""A duration in seconds, written as a number or as "30m"."""
MAX_THREADS = 4096


class Train(Table):
    """How long, where and in which number format."""

    epochs: float | None = Field(default=None, gt=0)
    """Passes over the training set, fractions allowed; or give samples, steps or a budget."""
    samples: int | None = Field(default=None, ge=1)
    """Training samples to take, over all ranks."""
    steps: int | None = Field(default=None, ge=1)
    """Optimiser steps to take."""
    budget: Annotated[str, BeforeValidator(parse_budget)] | None = None
    """What all jobs of the run may use, as "200 node-hours". The step size stays, and falls so that
    it is down when they are used (docs/jobs.md)."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """auto takes the GPUs, one per rank, where there are any, else the CPU."""
    share_gpus: bool = False
    """Let ranks compute on one GPU where a node has fewer GPUs than ranks: slower, to try things
    out."""
    dtype: Literal["float32", "float64"] = "float32"
    """Format of parameters, gradients and optimiser state."""
    precision: Literal["float32", "tf32", "bfloat16"] = "float32"
    """How exactly a GPU computes with float32 parameters. tf32 rounds the factors of matrix
    products to 10 bits; bfloat16 runs forward and backward in it where that is safe, the rest with
    tf32. Both are several times faster. A CPU gains from bfloat16 if it has units for that."""
    compile: bool = False
    """Compile each layer of the model with torch.compile; the first steps take longer."""
    recompute: bool = False
    """Keep only what goes into each layer, and compute it again in the backward pass: a third more
    time, and much less memory for deep models."""
    deterministic: bool = False
    """Only kernels that give the same bits each time: on a GPU needed for a bitwise resume, and
    slower."""
    average: float = Field(default=0.0, ge=0, lt=1)
    """Average the weights over the steps (EMA): the most of the old average that each step keeps,
    such as 0.999; 0 = off. Step t keeps (1 + t) / (10 + t) where that is less, so that the first
    weights are soon forgotten: 0.98 after 500 steps, 0.999 from step 8,990 on. Evaluations and the
    model that a run leaves are of the average."""
    threads: int | None = Field(default=None, ge=1)
    """Torch threads per rank; by default OMP_NUM_THREADS, else the cores this rank may use."""

    @model_validator(mode="after")
    def _one_length(self) -> Train:
        lengths = ("epochs", "samples", "steps", "budget")
        given = [k for k in lengths if getattr(self, k) is not None]
        if len(given) != 1:
            raise ValueError(
                f"give exactly one of {', '.join(lengths)}; got {' and '.join(given) or 'none'}"
            )
        if (self.threads or 0) > MAX_THREADS:
            raise ValueError(f"threads = {self.threads}: the limit is {MAX_THREADS:,}")
        if self.precision != "float32" and self.dtype != "float32":
            raise ValueError(f'precision = "{self.precision}" needs dtype = "float32"')
        return self


class TopologyConfig(Table):
    """[topology]: groups of ranks, where they are not nodes."""

    groups: list[list[int]] | str = "node"
    """The scope "group": "node", "numa", "switch", "world", "size:N" (N consecutive ranks each),
    "nodes:N" (N consecutive nodes), or lists of ranks that hold every rank once."""


class Evaluate(Table):
    """When the held-out set is measured; always once more at the end."""

    every_epochs: float = Field(default=1.0, ge=0)
    """Evaluate each time so many epochs have passed; 0 = only by steps and at the end."""
    every_steps: int | None = Field(default=None, ge=1)
    """Evaluate each time so many steps have passed, also."""
    batch: int = Field(default=250, ge=1)
    """Samples per forward pass and rank."""
    replicas: Literal["never", "end", "always"] = "end"
    """When every replica is measured beside their average ([[sync]] rules); each measures the whole
    held-out set."""
    metrics: str = Field(default="", pattern=f"{PATTERN}|^$")
    """Function of your own, as "package.module:function": it gets all outputs and targets of the
    held-out set in order, and returns a dictionary of numbers. The outputs are what the model's
    method `predict` returns, if it has one."""
    keep_best: str = ""
    """Keep the model of the best evaluation in best.safetensors: the smallest "loss" or
    "rmse", the largest "accuracy" or number of `metrics`; "-mae" for its smallest."""
    patience: int = Field(default=0, ge=0)
    """End the run after so many evaluations without a better one; 0 = never."""

    @model_validator(mode="after")
    def _best(self) -> Evaluate:
        if self.patience and not self.keep_best:
            raise ValueError('patience needs keep_best, such as "loss"')
        return self


class WatchdogConfig(Table):
    """What happens when some rank stops moving."""

    heartbeat_s: DurationS = Field(default=5.0, gt=0)
    """Each rank reports its place to rank 0 this often."""
    warn_s: DurationS = Field(default=60.0, gt=0)
    """Name the waiting and the missing ranks once the run has stood still so long."""
    abort_s: DurationS = Field(default=1800.0, ge=0)
    """End all ranks (exit code 70) once the run has stood still so long; 0 = never."""

    @model_validator(mode="after")
    def _order(self) -> WatchdogConfig:
        if 0 < self.abort_s <= self.warn_s:
            raise ValueError(
                f"abort_s = {self.abort_s:g}: 0 (never), or more than warn_s = {self.warn_s:g}"
            )
        return self


class Method(Table):
    """A table of which there are several kinds, among them classes of the user's own."""

    kind: str = ""
    """Which one; a class of your own is "package.module:Class"."""

    @model_validator(mode="before")
    @classmethod
    def _is_known_by_its_place(cls, given: Any) -> Any:
        if isinstance(given, dict) and _is_own(cls):
            return {"kind": f"{cls.__module__}:{cls.__qualname__}"} | given
        return given

    @property
    def label(self) -> str:
        """Its kind without the module, for names of numbers and of parts of a checkpoint."""
        return self.kind.rpartition(":")[2]


_CALLED = {
    "model": "spec, **args",
    "data": "**args",
    "optimiser": "groups, lr=..., **args",
    "optimiser.group.kind": "parameters, lr=..., **args",
    "batch": "table, **args",
    "data.collate": "items",
    "evaluate.metrics": "outputs, targets",
    "lr.schedule": "epoch, epochs",
}
"""How a user's function is called, for messages."""
_OWN = ("exchange", "sync", "regulariser")
"""Tables whose `kind` may name a class of the user's own; [batch] too."""


def load_function(table: str, kind: str, *positional: Any, **keywords: Any) -> Callable[..., Any]:
    """The function that a `kind` names, after checking that it takes these arguments. Local.

    Modules are looked for where Python looks, and after that in the working directory, unless that
    is a place such as /tmp, where anybody may put some.

    Args:
        table: "model", "data", ... for messages; or a whole key, such as "data.collate".
        kind: "package.module:function".
        positional: What hpctrain passes.
        keywords: The table's `args`.

    Raises:
        ConfigError: module or function is missing, is one of Python's own (os:system), or the
            arguments do not fit.
    """
    where = f'{_key(table)} = "{kind}"'
    function = _named(where, kind)
    if not callable(function):
        raise ConfigError(f"{where} is {function!r}, not a function")
    try:
        inspect.signature(function).bind(*positional, **keywords)
    except TypeError as error:
        own = "" if "." in table else f"; [{table}.args] must match its keyword arguments"
        raise ConfigError(
            f"{where} does not take these arguments: {error}. It is called as "
            f"{kind.partition(':')[2]}({_CALLED[table] if positional else '**args'}){own}"
        ) from error
    except ValueError:
        pass  # some that are written in C do not say what they take
    return function  # type: ignore[no-any-return] # whatever the user's function is


def _named(where: str, kind: str) -> Any:
    """What a `kind` names, a function or a class of the user's own. Local.

    Raises:
        ConfigError: as `load_function`.
    """
    module_name, _, name = kind.partition(":")
    _look_in_working_directory()
    if _is_of_python(module_name):
        raise _not_made_for_this(where)
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        package, _, attribute = (error.name or "").rpartition(".")
        named = f"{module_name}.".startswith(f"{error.name}.")
        if named and package in sys.modules and hasattr(sys.modules[package], attribute):
            path = f"{module_name.removeprefix(f'{package}.')}.{name}"
            raise ConfigError(
                f'{where}: {error.name} is no module; write "{package}:{path}"'
            ) from error
        raise ConfigError(
            f"{where}: {error}. Python must find the module on every rank: start in its folder "
            "(not in one where everybody may put files, such as /tmp), install it, or set "
            "PYTHONPATH"
        ) from error
    try:
        found: Any = module
        for part in name.split("."):
            if found is not module and _belongs_to_python(found):
                raise _not_made_for_this(where)
            found = getattr(found, part)
    except AttributeError as error:
        if module_name == "__main__":
            raise ConfigError(
                f"{where}: a notebook or script defines {name}, and this is another process, which "
                "does not see it (data.workers are such too). Put it into a file, such as mine.py, "
                f'import mine, and give mine.{name}, or "mine:{name}"'
            ) from None
        raise ConfigError(
            f'{where}: {error}. Write "package.module:name" with a function or class that the '
            "module defines"
        ) from error
    called = found
    while isinstance(called, functools.partial):
        called = called.func
    if (inspect.isroutine(called) or inspect.isclass(called)) and _is_of_python(called.__module__):
        raise _not_made_for_this(where)
    return found


@dataclass(frozen=True)
class Kinds:
    """Marks a union of tables: `kind` says which of them reads the keys.

    A table is made ready when it is first read, as a run needs one of each union. Where a member is
    the base of a room's tables, a `kind` may name a class of the user's own that derives from it;
    where one has no `kind` by default, a function, which that table calls.
    """

    table: str
    """"exchange", "sync", ... for messages."""
    default: str | None = None
    """The kind of a table that names none."""

    def __get_pydantic_core_schema__(
        self, source: Any, handler: GetCoreSchemaHandler
    ) -> core_schema.CoreSchema:
        """What reads such a table."""
        members = get_args(source)

        def read(value: Any) -> Any:
            if isinstance(value, members):
                return value
            return self._class_for(value, members).model_validate(value)

        return core_schema.no_info_plain_validator_function(
            read,
            serialization=core_schema.simple_ser_schema("any"),
            metadata={"members": members},
        )

    def __get_pydantic_json_schema__(
        self, schema: core_schema.CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        """One of the members; of the user's own class any key, as that is for it to say."""
        every = schema["metadata"]["members"]
        open_to_all = any(map(_is_own, every))
        # Where there is a table for functions, it has the keys of both.
        members = [one for one in every if not (_is_own(one) and any(map(_calls, every)))]
        found = handler(core_schema.union_schema([_by_name(one) for one in members]))["anyOf"]
        for member, reference in zip(members, found, strict=True):
            if _is_own(member) or (_calls(member) and open_to_all):
                whole = handler.resolve_ref_schema(reference)
                whole["additionalProperties"] = True
                whole["properties"]["kind"] = {"type": "string", "pattern": PATTERN}
                whole["required"] = sorted({*whole.get("required", ()), "kind"})
        return {"oneOf": found}

    def _class_for(self, value: Any, members: Sequence[type[Table]]) -> type[Table]:
        """The class that checks the keys.

        Raises:
            PydanticKnownError: the table names no kind, or one that there is not.
            PydanticCustomError: it names one that cannot be used; with what is missing.
        """
        kind = value.get("kind", self.default) if isinstance(value, dict) else None
        if kind is None:
            raise PydanticKnownError("union_tag_not_found", {"discriminator": "kind"})
        known = {
            member.model_fields["kind"].default: member
            for member in members
            if not _calls(member) and not _is_own(member)
        }
        if kind in known:
            return known[kind]
        if not isinstance(kind, str) or ":" not in kind:
            word = "function" if any(map(_calls, members)) else "Class"
            own = [f"package.module:{word}"] if len(known) < len(members) else []
            context = {"discriminator": "kind", "tag": str(kind)}
            context["expected_tags"] = ", ".join(f"'{name}'" for name in [*known, *own])
            raise PydanticKnownError("union_tag_invalid", context)
        if ".py:" in kind and re.fullmatch(PATTERN, kind):
            why = f'{self.table}.kind = "{kind}": write "{kind.replace(".py:", ":")}"'
            raise PydanticCustomError("own", "{why}", {"why": why})
        function = next(filter(_calls, members), None)
        base = next(filter(_is_own, members), None)
        if base is None:
            assert function is not None
            return function
        return self._own_class(value, kind, base, function)

    def _own_class(
        self, value: Mapping[str, Any], kind: str, base: type[Table], function: type[Table] | None
    ) -> type[Table]:
        where = f'{self.table}.kind = "{kind}"'
        try:
            found = _named(where, kind)
        except ConfigError as error:
            if function and function.model_fields.keys() >= value.keys():
                return function  # it is called, and missed, when training starts
            raise PydanticCustomError("own", "{why}", {"why": str(error)}) from None
        if function and not (inspect.isclass(found) and issubclass(found, Table)):
            return function
        if why := _unfit(found, base):
            raise PydanticCustomError("own", "{why}", {"why": f"{where} {why}"})
        return found  # type: ignore[no-any-return] # a class that `base` is a base of


def _by_name(table: type[Table]) -> core_schema.CoreSchema:
    """A table's schema with the name under which a JSON schema defines it."""
    table.model_rebuild()
    schema: Any = dict(table.__pydantic_core_schema__)
    named = {"ref": f"{table.__module__}.{table.__qualname__}:{id(table)}"}
    if schema["type"] == "definitions":
        return schema | {"schema": schema["schema"] | named}  # type: ignore[no-any-return]
    return schema | named  # type: ignore[no-any-return]


def _unfit(found: Any, base: type[Table]) -> str:
    """Why something cannot be a table of the user's own; "" where it can."""
    if not inspect.isclass(found) or not issubclass(found, base):
        what = "another class" if inspect.isclass(found) else f"a {type(found).__name__}"
        room = base.__module__.removesuffix(".config")
        return (
            f"is {what}; write a class that derives from {room}.{base.__name__}, with the table's "
            "keys as its fields"
        )
    if not _is_own(found):
        return "has a field `kind`: leave it out, the class is known by its place"
    if missing := sorted(getattr(found, "__abstractmethods__", ())):
        return f"lacks the method {', '.join(missing)}, which makes what runs"
    return ""


def _is_own(table: type[Table]) -> bool:
    return bool(table.model_fields["kind"].default == "")


def _calls(table: type[Table]) -> bool:
    """Whether its `kind` names a function."""
    return table.model_fields["kind"].is_required()


def own_class(kind: object) -> type[Table] | None:
    """The class that a `kind` names, if it has been loaded. Local."""
    module, _, name = str(kind).partition(":")
    found = getattr(sys.modules.get(module), name, None) if name else None
    return found if inspect.isclass(found) and issubclass(found, Table) else None


def functions_from_elsewhere(tree: Mapping[str, Any], near: Path) -> Iterator[str]:
    """What a configuration calls that lies neither in `near` nor in the working directory.

    Local; loads nothing.

    Args:
        tree: The configuration's tables.
        near: A folder.

    Yields:
        Key, function and file of each, as a text.
    """
    _look_in_working_directory()
    for key in map(_key, (*_CALLED, *_OWN)):
        for kind in _values(tree, key.split(".")):
            if isinstance(kind, str) and re.fullmatch(PATTERN, kind):
                place = _place_of(kind.partition(":")[0])
                if place is None or place.parent not in (near.resolve(), Path.cwd()):
                    yield f'{key} = "{kind}"' + (f" ({place})" if place else "")


def _values(tree: Any, path: Sequence[str]) -> Iterator[Any]:
    """What stands under a key, in every table of a list."""
    if not path:
        yield tree
    elif isinstance(tree, list):
        for one in tree:
            yield from _values(one, path)
    elif isinstance(tree, Mapping):
        yield from _values(tree.get(path[0]), path[1:])


def _key(table: str) -> str:
    return table if "." in table else f"{table}.kind"


def _look_in_working_directory() -> None:
    mode = os.stat(".").st_mode
    for_all = mode & stat.S_ISVTX and mode & stat.S_IWOTH
    if not for_all and os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.append(os.getcwd())


def _place_of(module: str) -> Path | None:
    """File or folder of a module's outermost package; None where it has none. Loads nothing."""
    name = module.partition(".")[0]
    try:
        found = importlib.util.find_spec(name)
    except ValueError:  # the program itself
        file = getattr(sys.modules[name], "__file__", None)
    else:
        folders = list(found.submodule_search_locations or ()) if found else []
        file = folders[0] if folders else found.origin if found and found.has_location else None
    return Path(file).resolve() if file else None


def _is_of_python(module: str | None) -> bool:
    """Whether it is one of Python's own modules, and no file of a person that is called so."""
    if not module or module.partition(".")[0] not in sys.stdlib_module_names:
        return False
    place = _place_of(module)
    return place is None or place.is_relative_to(Path(os.__file__).parent.resolve())


def _belongs_to_python(owner: Any) -> bool:
    """Whether a part of a dotted name is a module, class or object of Python's own library."""
    if inspect.ismodule(owner):
        return _is_of_python(owner.__name__)
    return _is_of_python((owner if inspect.isclass(owner) else type(owner)).__module__)


def _not_made_for_this(where: str) -> ConfigError:
    return ConfigError(
        f"{where}: functions of Python's own library are not made for this. Name one of yours, in "
        "a file not called like one of Python's modules, or one of a package such as torchvision"
    )
