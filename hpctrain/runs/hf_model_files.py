"""Saves and exports the files that `from_pretrained` of transformers or peft needs.

A run saves them when it starts, so that a checkpoint can be exported without the model's code, the
hub or its cache.
"""

from __future__ import annotations

import copy
import json
import os
import shutil
import tempfile
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from hpctrain.errors import BackendError, DataError, UsageError, warn_user
from hpctrain.models.hugging_face import is_hf_model, package_of
from hpctrain.models.published_weights import map_published_names, to_published
from hpctrain.redaction import redact_given_secrets
from hpctrain.runs.adapter_files import (
    ADAPTER_CONFIG_FILE,
    ADAPTER_NAMES_FILE,
    export_adapter,
    has_adapter,
    save_adapter_config,
)
from hpctrain.runs.checkpoint.atomic_io import (
    format_os_error,
    get_errno,
    write_atomic,
    write_error_class,
)
from hpctrain.runs.model_export import MODEL_FILE, write_model_safetensors
from hpctrain.runs.run_folder import BASE_DIR
from hpctrain.runs.saved_model import SavedModel

PRETRAINED_DIR = "pretrained"
"""The subfolder of the run folder that holds the Hugging Face files."""
PUBLISHED_MODEL_FILE = "model.published.safetensors"
"""The published tensors, where model.safetensors has other ones because `load_state_dict` needs
them. config.json then directs `from_pretrained` to this file.
"""
_CONFIG_FILE = "config.json"
_CONFIG_FILES = (_CONFIG_FILE, ADAPTER_CONFIG_FILE)
"""A folder has only one of these files. With both, transformers would load model.safetensors as the
adapter's base model. Without peft, it would ignore the adapter.
"""
_PUBLISHED_NAMES_FILE = "published_names.json"
"""Holds the result of `map_published_names`."""
_WEIGHTS_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".pkl", ".h5", ".npy", ".npz")
"""Such a file in `PRETRAINED_DIR` is the user's, because hpctrain saves no tensors there."""


def has_hf_config(run_folder: Path) -> bool:
    """Return True if a run folder holds the config of a Hugging Face model or adapter."""
    return any((run_folder / PRETRAINED_DIR / name).is_file() for name in _CONFIG_FILES)


def has_foreign_files(run_folder: Path) -> bool:
    """Return True if `save_hf_files` would replace files that it is not known to have written."""
    names = {path.name for path in run_folder.glob(f"{PRETRAINED_DIR}/*")}
    return bool(names) and names.isdisjoint((ADAPTER_NAMES_FILE, _PUBLISHED_NAMES_FILE))


def save_hf_files(run_folder: Path, module: Any, preprocessors: Iterable[Any]) -> None:
    """Save a Hugging Face model's config and preprocessing; do nothing for other models.

    Args:
        run_folder: The run folder to save them in. Those that it has are replaced.
        module: The model, which may be sharded.
        preprocessors: Its tokenizer or other objects with a method `save_pretrained`.

    Raises:
        UsageError: The user's own weights would be replaced.
        WriteError: The file system refuses the files.
    """
    if not has_adapter(module) and not is_hf_model(module):
        return
    for file in (run_folder / PRETRAINED_DIR).rglob("*"):
        if file.suffix in _WEIGHTS_SUFFIXES:
            raise UsageError(f"{file} is in the folder that the run replaces; move it elsewhere")
    partial = run_folder / f"{PRETRAINED_DIR}.tmp"
    try:
        if is_adapter := has_adapter(module):
            save_adapter_config(module, partial)
        else:
            _save_model_config(module, partial)
        for preprocessor in preprocessors:
            preprocessor.save_pretrained(partial)
        if getattr(module, "main_input_name", "") == "input_ids":
            _require_tokenizer_files(partial, run_folder / BASE_DIR if is_adapter else partial)
        for file in partial.rglob("*config.json"):  # it holds the arguments that made its object
            file.write_text(redact_given_secrets(file.read_text("utf-8"), keep_words=True), "utf-8")
        shutil.rmtree(run_folder / PRETRAINED_DIR, ignore_errors=True)
        os.replace(partial, run_folder / PRETRAINED_DIR)
    except Exception as error:  # the tokenizers library raises plain exceptions for a full disk
        problem = f"the files for from_pretrained could not be saved: {format_os_error(error)}"
        if number := get_errno(error):
            raise write_error_class(number)(f"{run_folder}: {problem}") from error
        # A model that its library cannot save still trains. Its run folder gets no config, so
        # nothing loads it as another model.
        warn_user(f"warning: {problem}")
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _save_model_config(module: Any, folder: Path) -> None:
    config = copy.deepcopy(module.config)
    # from_pretrained would round the trained weights to the format of the original ones.
    setattr(config, "dtype" if hasattr(config, "dtype") else "torch_dtype", module.dtype)
    if package_of(module) == "transformers":
        config.architectures = [type(module).__name__]
    folder.mkdir(exist_ok=True)
    if module._auto_class is not None:  # the model's code came with its weights
        import_module("transformers.dynamic_module_utils").custom_object_save(
            module, folder, config
        )
    config.save_pretrained(folder)
    if generation_config := getattr(module, "generation_config", None):
        # Its `save_pretrained` refuses settings that published models have and that load well.
        generation_config.to_json_file(folder / "generation_config.json")
    write_atomic(folder / _PUBLISHED_NAMES_FILE, json.dumps(map_published_names(module)).encode())


def _require_tokenizer_files(folder: Path, config_folder: Path) -> None:
    """Let transformers refuse to load a tokenizer from a folder that has none.

    An architecture's own class would silently make one in which every word is unknown. A tokenizer
    that is saved into the folder later names its own class, which comes first.
    """
    config = config_folder / _CONFIG_FILE
    if config.is_file() and not (folder / "tokenizer_config.json").is_file():
        entries = json.loads(config.read_bytes()) | {"tokenizer_class": "PreTrainedTokenizerFast"}
        config.write_text(f"{json.dumps(entries, indent=2)}\n", "utf-8")


def list_hf_files(run_folder: Path) -> list[Path]:
    """Return the files that an export copies, relative to `PRETRAINED_DIR`; the config is last."""
    saved = run_folder / PRETRAINED_DIR
    files = [
        file.relative_to(saved)
        for file in saved.rglob("*")
        if file.is_file() and file.name not in (ADAPTER_NAMES_FILE, _PUBLISHED_NAMES_FILE)
        if ".safetensors" not in file.name  # a script may have saved earlier weights there
    ]
    if Path(ADAPTER_CONFIG_FILE) in files:  # see `_CONFIG_FILES`
        files = [file for file in files if str(file) != _CONFIG_FILE]
    return sorted(files, key=lambda file: (str(file) in _CONFIG_FILES, file))


def write_hf_folder(
    run_folder: Path, out: Path, tensors: SavedModel, *, keeps_state_dict: bool, module: Any = None
) -> None:
    """Write a model and the run's Hugging Face files into a folder that `from_pretrained` loads.

    Args:
        run_folder: A run folder for which `has_hf_config` is True.
        out: The folder to write, which may be the run folder.
        tensors: The model's `state_dict()`.
        keeps_state_dict: If True, model.safetensors holds `tensors` for `load_state_dict`, and
            `PUBLISHED_MODEL_FILE` is added if the published tensors are not among them. If False,
            an adapter is written alone.
        module: The model, if it exists in this process.

    Raises:
        UsageError: The folder has a config that belongs to something else.
        DataError: The tensors cannot be converted.
        OSError: A file cannot be written.
    """
    saved = run_folder / PRETRAINED_DIR
    _check_configs(run_folder, out)
    contents = {name: (saved / name).read_bytes() for name in list_hf_files(run_folder)}
    config = Path(_CONFIG_FILE)
    adapter_config = Path(ADAPTER_CONFIG_FILE)
    is_adapter = adapter_config in contents
    published = tensors if is_adapter else _publish_tensors(saved, tensors, module)
    is_converted = any(tensors.get(name) is not tensor for name, tensor in published.items())
    out.mkdir(parents=True, exist_ok=True)
    if keeps_state_dict or not is_adapter:
        write_model_safetensors(tensors if keeps_state_dict else published, out / MODEL_FILE)
    # Until the config is written again, a folder with a mix of old and new files does not load.
    remove_hf_config(run_folder, out)
    if keeps_state_dict and is_converted:
        write_model_safetensors(published, out / PUBLISHED_MODEL_FILE)
        entries = json.loads(contents[config]) | {"transformers_weights": PUBLISHED_MODEL_FILE}
        contents[config] = f"{json.dumps(entries, indent=2)}\n".encode()
    else:
        (out / PUBLISHED_MODEL_FILE).unlink(missing_ok=True)
    if is_adapter:
        if (run_folder / BASE_DIR).is_dir():  # a pipeline takes an adapter's tokenizer from there
            del contents[adapter_config]
            _write_files(run_folder / BASE_DIR, contents)
        contents[adapter_config] = export_adapter(saved, out, tensors)
    _write_files(out, contents)


def write_merged_folder(run_folder: Path, out: Path, model: Any) -> None:
    """Like `write_hf_folder`, for the model into which a run's adapter has been merged."""
    with tempfile.TemporaryDirectory() as plain_run:
        saved = Path(plain_run, PRETRAINED_DIR)
        _save_model_config(model, saved)
        names = [name for name in list_hf_files(run_folder) if str(name) != ADAPTER_CONFIG_FILE]
        own = run_folder / PRETRAINED_DIR
        _write_files(saved, {name: (own / name).read_bytes() for name in names})
        if model.main_input_name == "input_ids":
            _require_tokenizer_files(saved, saved)
        tensors = SavedModel(model.state_dict())
        write_hf_folder(saved.parent, out, tensors, keeps_state_dict=False, module=model)


def _write_files(folder: Path, contents: dict[Path, bytes]) -> None:
    for name, content in contents.items():
        path = folder / name
        if path.is_file() and path.read_bytes() == content:
            continue  # the base's folder belongs to the run, which may be read-only
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, content)


def remove_hf_config(run_folder: Path, out: Path) -> None:
    """Remove the run's config from a folder, so that `from_pretrained` refuses the folder."""
    for name in _CONFIG_FILES:
        if (run_folder / PRETRAINED_DIR / name).is_file():
            (out / name).unlink(missing_ok=True)


def _publish_tensors(saved: Path, tensors: SavedModel, module: Any) -> SavedModel:
    """Return the tensors that `save_pretrained` would write; the same objects where it can."""
    names_file = saved / _PUBLISHED_NAMES_FILE
    sources = json.loads(names_file.read_bytes()) if names_file.is_file() else {}
    converted = {}
    if not sources or None in sources.values():
        model = _build_empty_model(saved) if module is None else module
        if model is not None:
            converted = to_published(model, tensors)
    if not sources:
        return SavedModel(converted or tensors)  # transformers converts only its own classes
    try:
        return SavedModel({k: tensors[n] if n else converted[k] for k, n in sources.items()})
    except KeyError as error:
        raise DataError(
            f"{saved.parent}: the tensor {error} cannot be made from the run's weights and "
            f"{_CONFIG_FILE} with this version of transformers. Export to a file such as "
            "weights.safetensors, load it into the model, and call its save_pretrained"
        ) from None


def _build_empty_model(saved: Path) -> Any:
    """Build the saved config's model without weights; return None if transformers lacks it."""
    try:
        transformers = import_module("transformers")
    except ImportError:
        raise BackendError(
            "converting this model's tensors needs transformers: pip install transformers"
        ) from None
    names = json.loads((saved / _CONFIG_FILE).read_bytes()).get("architectures")
    architecture = getattr(transformers, names[0], None) if names else None
    if architecture is None:
        return None
    with torch.device("meta"):
        return architecture(architecture.config_class.from_pretrained(saved))


def _check_configs(run_folder: Path, out: Path) -> None:
    """Refuse an export folder with a config that belongs to something else."""
    for name in _CONFIG_FILES:
        is_foreign = (out / name).is_file() and not (run_folder / PRETRAINED_DIR / name).is_file()
        if is_foreign and out != run_folder:
            raise UsageError(
                f"{out / name} would be loaded with this model, but does not belong to it; "
                "name another folder"
            )
    config = out / _CONFIG_FILE
    is_replaced = config.is_file() and (run_folder / PRETRAINED_DIR / _CONFIG_FILE).is_file()
    if is_replaced and b'"model_type"' not in config.read_bytes():
        raise UsageError(
            f"{config} is not a model's configuration and would be overwritten; name another folder"
        )
