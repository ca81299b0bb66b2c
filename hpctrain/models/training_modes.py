"""Chooses the train/eval mode of each layer of a Hugging Face model, and restores it on resume.

`from_pretrained` returns a model in eval mode, so a layer's mode alone does not show whether the
user wants that layer to stay in eval mode.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from torch import nn

from hpctrain.errors import warn_user
from hpctrain.host.launcher_env import detect_launcher_from_env
from hpctrain.models.eval_calls import count_eval_calls
from hpctrain.models.hugging_face import find_hf_models, package_of, unwrap_peft
from hpctrain.params.flat import FlatModel
from hpctrain.state import Counter

_EVAL_MODULES = "eval_modules"
"""Name of the checkpoint counter that lists the submodules in eval mode, as JSON."""


def switch_hf_models_to_training(module: nn.Module) -> None:
    """Switch the trainable Hugging Face models in a module from eval mode to training.

    Frozen batch normalization stays in eval mode. Frozen models stay as they are, and so do
    models on which the user has called `train()`, and parts on which the user has called `eval()`.
    """
    # As in `FlatModel`, if the top-level module is in eval mode, assume that the user has not
    # chosen per-layer modes.
    is_root_in_eval = not module.training
    if is_root_in_eval and count_eval_calls(module) and detect_launcher_from_env().rank == 0:
        warn_user(
            "warning: eval() on the whole model is undone for training. Call it on the parts "
            "that are to stay in eval mode"
        )
    stay_in_eval = _find_chosen_eval_parts(module)
    for model in find_hf_models(module):
        if _is_frozen(model):
            stay_in_eval += [part for part in model.modules() if not part.training]
        elif is_root_in_eval or _is_wholly_in_eval(unwrap_peft(model)):
            model.train()
            normalizations = filter(_is_normalization, model.modules())
            stay_in_eval += [layer for layer in normalizations if _is_frozen(layer)]
    if is_root_in_eval:
        module.train()
    for part in stay_in_eval:
        part.training = False


def modes_state_dict(flat: FlatModel) -> dict[str, Counter]:
    """Return checkpoint counters that list the submodules in eval mode.

    The result is empty unless the module contains a Hugging Face model.
    """
    if not find_hf_models(flat.module):
        return {}
    names = [name for name, part in flat.module.named_modules() if part in flat.eval_modules]
    return {_EVAL_MODULES: json.dumps(names)}


def restore_modes(module: nn.Module, counters: Mapping[str, Counter]) -> None:
    """Restore the train/eval modes that `modes_state_dict` saved.

    A checkpoint without modes leaves the module unchanged.
    """
    if _EVAL_MODULES in counters:
        names = set(json.loads(str(counters[_EVAL_MODULES])))
        for name, part in module.named_modules():
            part.training = name not in names


def describe_modes(module: nn.Module) -> str:
    """Say how many dropout and normalization layers do not train; "" if all of them do."""
    counts = []
    for kind, is_of_kind in ("dropout", _is_dropout), ("normalization", _is_normalization):
        modes = [layer.training for layer in module.modules() if is_of_kind(layer)]
        if not all(modes):
            counts.append(f"{modes.count(False)} of {len(modes)} {kind} layers")
    return f"{' and '.join(counts)} do not train (eval mode)" if counts else ""


def _find_chosen_eval_parts(root: nn.Module) -> list[nn.Module]:
    """Return the submodules that are in eval mode because the user has asked for it."""
    # `root.eval()` is counted on every submodule, so the user has chosen only the submodules with
    # more calls than the root.
    chosen = [part for part in root.modules() if count_eval_calls(part) > count_eval_calls(root)]
    # Include their descendants in eval mode: an adapter added after the `eval()` call has its
    # layer's mode, but no recorded call.
    return [inner for part in chosen for inner in part.modules() if not inner.training]


def _is_wholly_in_eval(module: nn.Module) -> bool:
    """Return True if nothing shows that `train()` was called on a part of a loaded model."""
    # Ignore adapters and a new head, which are in training mode only because they were created
    # after the model was loaded.
    package = package_of(module)
    if package == "peft":
        return True
    mode_matters = package != "torch" or _is_dropout(module) or _is_normalization(module)
    if module.training and mode_matters:
        return False
    children = [child for child in module.children() if not _is_new_part(child, module)]
    return all(map(_is_wholly_in_eval, children))


def _is_new_part(child: nn.Module, parent: nn.Module) -> bool:
    """Return True for a part that was added to a loaded model, and still has its default mode."""
    # transformers sets this attribute on the modules that it has built.
    mark = "_is_hf_initialized"
    is_fresh = all(part.training and not hasattr(part, mark) for part in child.modules())
    return is_fresh and hasattr(parent, mark)


def _is_frozen(module: nn.Module) -> bool:
    """Return True if a module has parameters, and none of them is trainable."""
    parameters = list(module.parameters())
    return bool(parameters) and not any(parameter.requires_grad for parameter in parameters)


def _is_dropout(module: nn.Module) -> bool:
    # Match by name, because torch's dropout classes have no public base class.
    return "Dropout" in type(module).__name__


def _is_normalization(module: nn.Module) -> bool:
    """Return True for a layer with running statistics; other normalization ignores the mode."""
    return getattr(module, "track_running_stats", False)
