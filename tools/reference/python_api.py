"""Generates python-api.md from signatures and docstrings."""

from __future__ import annotations

import importlib
import inspect
import json
import re
import textwrap
from collections.abc import Iterator

import hpctrain
from hpctrain import errors
from hpctrain.config_base import Table
from reference import configuration_keys
from reference import markdown as md
from reference.source import Definition, Docstring, format_call

INTRODUCTION = """# Python API reference

The **public names** are those in `__all__` of `hpctrain`, `hpctrain.exchange`, `hpctrain.sync`,
`hpctrain.batch`, `hpctrain.optimizer` and `hpctrain.regularize`, the exceptions in
`hpctrain.errors`, the two callbacks, the handles and results that the functions return, and the
classes named in [Adding a method](../development/add-a-method.md). All other names and module paths
are internal and may change.

For worked examples, see [training scripts](../guides/training-scripts.md) and
[custom training loops](../guides/custom-training-loops.md).

Functions that are marked **Collective** communicate between ranks. All ranks must call the
collective functions, and must call them in the same order.

Configuration classes such as `Dense` accept only keyword arguments, which have the names of the
[configuration keys](configuration-keys.md). The signatures show the default values, and `...` marks
a required argument.

Importing `hpctrain` does not import PyTorch or initialize MPI. The string `hpctrain.__version__`
holds the installed version."""

FUNCTIONS = (
    *("track", "attach", "share", "reconcile", "train", "submit", "load", "predict", "read"),
    *("rank", "size", "local_rank", "device", "node_mesh"),
)
"""The functions of `hpctrain.__all__`, in the order of the page."""
RETURNED_CLASSES = {
    "LoopHandle": "hpctrain.custom_loop.handles.base_loop_handle",
    "GradSyncHandle": "hpctrain.custom_loop.handles.attach_handle",
    "LocalSgdHandle": "hpctrain.custom_loop.reconcile",
    "TrainingResult": "hpctrain.trainer.entrypoint",
    "SubmittedJob": "hpctrain.launch.submit_api",
}
"""The classes whose objects these functions return, with their modules."""
INTERNAL_METHODS = {
    *("abandon", "equalize_replicas", "record_training_loss", "start_run"),
    *("checkpoint_states", "load_checkpoint_states", "step_metrics"),
}
"""Methods of the handles that only hpctrain calls."""
METHOD_PACKAGES = {
    "exchange": (
        "These classes select how the ranks communicate their gradients. Pass an instance as the "
        "`exchange` argument of `track` or `attach`."
    ),
    "sync": (
        "These classes select how model replicas synchronize their parameters, as in local SGD. "
        "Pass an instance to `reconcile`, or as the `sync` argument of `track`. In a training "
        "script, you must leave the arguments `schedule`, `unit` and `momentum` at their defaults."
        ' The settings `asynchronous=True` and `score="probe"` work only with `hpctrain train`, '
        "not in training scripts."
    ),
    "batch": (
        "These classes select how the batch size changes during training. Pass an instance as the "
        "`batch` argument of `track`. In a training script, the default of `batch_global` is the "
        "number of samples that all ranks together load in one iteration."
    ),
    "optimizer": ("These classes hold the settings of the `[optimizer]` configuration section."),
    "regularize": (
        "These classes hold the settings of the `[[regularizer]]` configuration sections."
    ),
}
_EXTENSION_GUIDE = "[Add a method](../development/add-a-method.md)"


def render() -> list[str]:
    """Return the blocks of the page."""
    topics = {**dict(_functions()), **dict(_returned_classes()), **dict(_callbacks())}
    topics |= {f"hpctrain.{name}": _method_package(name) for name in METHOD_PACKAGES}
    topics["hpctrain.errors"] = _errors()
    rows = [(f"[`{name}`](#{md.anchor(name)})", _summary(body)) for name, body in topics.items()]
    blocks = [INTRODUCTION, md.table(("Name", "Purpose"), rows)]
    for name, body in topics.items():
        blocks += [f"## {name}", *body]
    return blocks


def _summary(blocks: list[str]) -> str:
    """Return the first sentence of a topic's text."""
    text = next(block for block in blocks if not block.startswith("```"))
    return re.split(r"(?<=\.) ", " ".join(text.split()))[0]


def _functions() -> Iterator[tuple[str, list[str]]]:
    for name in FUNCTIONS:
        yield f"hpctrain.{name}", _function(_find_function(name))


def _find_function(name: str) -> Definition:
    return Definition.find(hpctrain._LAZY_EXPORTS[name], name)


def _callbacks() -> Iterator[tuple[str, list[str]]]:
    lightning = Definition.find("hpctrain.callbacks.lightning", "Track")
    body = _function(lightning.member("__init__"), lightning.docstring, "Track")
    yield "hpctrain.callbacks.lightning.Track", body
    transformers = Definition.find("hpctrain.callbacks.transformers", "track")
    yield "hpctrain.callbacks.transformers.track", _function(transformers)


def _returned_classes() -> Iterator[tuple[str, list[str]]]:
    """Describe each class without its constructor, which users do not call."""
    for name, module in RETURNED_CLASSES.items():
        cls = Definition.find(module, name)
        attributes = [
            *(f"`{key}`: {text}" for key, text in cls.docstring.items("Attributes").items()),
            *(f"`{key}` (`{kind}`): {text}" for key, (kind, text) in cls.fields.items()),
        ]
        blocks = [*_paragraphs(cls.docstring), *_titled_list("Attributes", attributes)]
        for method in cls.public_methods:
            if method not in INTERNAL_METHODS:
                blocks += [f"### {name}.{method}", *_function(cls.member(method))]
        yield name, blocks


def _function(function: Definition, doc: Docstring | None = None, name: str = "") -> list[str]:
    """Describe a function or a property; `doc` and `name` replace those of a constructor."""
    doc = doc or function.docstring
    signature = "@property\n" * function.is_property + function.signature(name)
    blocks = [md.code_block("python", signature), *_paragraphs(doc)]
    described = doc.items("Args")
    if unknown := described.keys() - function.parameters.keys():
        raise ValueError(f"{function.node.name} documents arguments that it lacks: {unknown}")
    blocks += _titled_list("Arguments", [f"`{key}`: {text}" for key, text in described.items()])
    if returns := doc.sections.get("Returns"):
        blocks.append(md.paragraph(f"**Returns:** {returns}"))
    raised = [f"`{error}`: {text}" for error, text in doc.items("Raises").items()]
    return blocks + _titled_list("Raises", raised)


def _paragraphs(doc: Docstring) -> list[str]:
    """Render a docstring's text, in which only "Collective." is kept as a mark, not "Local."."""
    blocks = []
    for text in doc.paragraphs:
        if text.startswith(" "):
            blocks.append(md.code_block("python", textwrap.dedent(text)))
        else:
            marked = re.sub(r"\bCollective\.", "**Collective.**", re.sub(r"\bLocal\.", "", text))
            blocks.append(md.paragraph(marked))
    return blocks


def _titled_list(title: str, items: list[str]) -> list[str]:
    return [f"**{title}:**", md.bullets(map(md.inline, items))] if items else []


def _method_package(name: str) -> list[str]:
    """Describe a package's configuration classes, and name its types for custom methods."""
    package = importlib.import_module(f"hpctrain.{name}")
    blocks = [md.paragraph(METHOD_PACKAGES[name])]
    others = []
    for member in package.__all__:
        cls = getattr(package, member)
        if not inspect.isclass(cls):
            continue
        definition = Definition.find(cls.__module__, cls.__name__)
        if issubclass(cls, Table) and (heading := configuration_keys.heading_of(cls)):
            link = f"[`{heading}`](configuration-keys.md#{md.anchor(heading)})"
            summary = configuration_keys.describe_kind(definition.docstring.paragraphs[0])
            blocks += [
                f"### hpctrain.{name}.{member}",
                md.code_block("python", _constructor_call(cls)),
                f"{md.paragraph(summary)}\nArguments: {link}.",
            ]
        elif member != cls.__name__:
            others.append(md.inline(f"`{member}`: An earlier name of `{cls.__name__}`."))
        else:
            others.append(md.inline(f"`{member}`: {definition.docstring.paragraphs[0]}"))
    if others:
        text = f"You need these types to write a custom method. See {_EXTENSION_GUIDE}."
        blocks += [f"### Types for custom methods in hpctrain.{name}", text, md.bullets(others)]
    return blocks


def _constructor_call(cls: type[Table]) -> str:
    """Return a call of a configuration class with its defaults; `...` marks a required key."""
    parts = []
    for key, info in cls.model_fields.items():
        if info.is_required():
            parts.append(f"{key}=...")
        elif key != "kind":
            value = info.get_default(call_default_factory=True)
            text = repr(value).replace("'", '"')  # as ruff formats the page's code
            parts.append(f"{key}={json.dumps(value) if isinstance(value, str | list) else text}")
    return format_call(cls.__name__, parts)


def _errors() -> list[str]:
    rows = []
    for name, cls in vars(errors).items():
        if inspect.isclass(cls) and issubclass(cls, errors.HpctrainError):
            summary = Definition.find(errors.__name__, name).docstring.paragraphs[0]
            base = cls.__bases__[0].__name__
            rows.append((f"`{name}`", f"`{base}`", str(cls.exit_code), md.inline(summary)))
    return [
        "This module defines the exceptions that hpctrain raises. Each exception has an attribute "
        "`exit_code`.\nThe attribute holds the [exit code](../guides/troubleshooting.md#exit-codes)"
        "\nthat the `hpctrain` command returns for that error.",
        md.table(("Exception", "Base class", "Exit code", "Meaning"), rows),
    ]
