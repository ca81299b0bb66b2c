"""The `hpctrain export` command, which writes a run's model as a safetensors file."""

from __future__ import annotations

import filecmp
from functools import partial
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer

from hpctrain.cli.arguments import Best, Checkpoint
from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.cli.fast_imports import importing_without_gc
from hpctrain.errors import ConfigError, UsageError, WriteError

if TYPE_CHECKING:
    from hpctrain.runs.saved_model import SavedModel


def export(
    run: Checkpoint,
    name: Annotated[
        str | None,  # a Path would lose a final slash
        typer.Argument(
            metavar="FILE",
            help="Output file or folder. A folder gets model.safetensors, and for a Hugging Face "
            "model what save_pretrained would write, with an adapter merged into the weights. "
            "Default: model.safetensors in the run folder, or model-best.safetensors with --best.",
        ),
    ] = None,
    best: Best = False,
    adapter: Annotated[
        bool, typer.Option("--adapter", help="Write only peft's adapter into the folder.")
    ] = False,
) -> None:
    """Export a run's model as a safetensors file for plain PyTorch."""
    from hpctrain.runs.checkpoint import atomic_io, manifest
    from hpctrain.runs.checkpoint.background_tasks import run_in_background

    # Hashing releases the GIL, so it overlaps with the import of torch.
    verified = None if best else run_in_background(lambda: manifest.find_checkpoint_at_path(run))
    with importing_without_gc():
        from hpctrain.runs.adapter_files import ADAPTER_CONFIG_FILE, ADAPTER_MODEL_FILE
        from hpctrain.runs.best_model import find_best_model
        from hpctrain.runs.hf_model_files import PRETRAINED_DIR, has_hf_config, write_hf_folder
        from hpctrain.runs.model_export import MODEL_FILE, export_model, read_model_for_export
        from hpctrain.runs.status_text import is_custom_loop_run, read_last_step

    if verified is None:
        source, step = find_best_model(run)
        run_folder = run
    else:
        checkpoint = verified.result()
        source, step = checkpoint.path, checkpoint.step
        run_folder = source.parent.parent  # above checkpoints/
    pretrained = has_hf_config(run_folder)
    is_newest = not best and source != run  # the argument may be the checkpoint itself
    is_named = name is not None
    names_folder = name is not None and _is_folder_name(name, pretrained=pretrained)
    if name is None:
        # The export of another model must not replace that of the run's final model.
        step_file = f"model-{source.stem}.safetensors"
        out = run_folder / (MODEL_FILE if is_newest else step_file)
    else:
        out = Path(name, MODEL_FILE) if names_folder else Path(name)
    as_folder = pretrained and out.name == MODEL_FILE
    # A file that the user names, and the run's own, are for `load_state_dict`.
    keeps_state_dict = not names_folder or out.parent.resolve() == run_folder.resolve()
    has_adapter = (run_folder / PRETRAINED_DIR / ADAPTER_CONFIG_FILE).is_file()
    if adapter and (keeps_state_dict or not has_adapter):
        raise UsageError("--adapter needs a run that has trained one, and a new folder's name")
    # Only a script knows how to build its model.
    merges = has_adapter and not (adapter or keeps_state_dict or is_custom_loop_run(run_folder))
    if has_adapter and not (merges or keeps_state_dict):
        out = out.with_name(ADAPTER_MODEL_FILE)
        is_named = False  # an adapter that the user has saved there must stay
    _check_outputs(run_folder, out, as_folder=as_folder, is_named=is_named, is_newest=is_newest)
    if is_newest:
        source, step = _find_newest_model(run_folder, source, checkpoint.step)
    try:
        if merges:
            _write_merged(run_folder, out.parent, read_model_for_export(source))
        elif as_folder:
            tensors = read_model_for_export(source)
            write_hf_folder(run_folder, out.parent, tensors, keeps_state_dict=keeps_state_dict)
        else:
            if names_folder:
                out.parent.mkdir(parents=True, exist_ok=True)
            export_model(source, out)
    except OSError as error:
        raise WriteError(f"{out}: {atomic_io.format_os_error(error)}") from None
    when = "" if step is None else f" after step {step:,}"
    print_escaped(f"{out}: the {'best ' if best else ''}model{when}")
    if is_newest and step is not None and (final_step := read_last_step(run_folder)) > step:
        print_to_stderr(
            f"warning: the run reached step {final_step:,}, but its newest good checkpoint "
            f"is of step {step:,}: the exported model lacks the steps in between"
        )
    if as_folder:
        needs = ", with peft and the base model" if has_adapter and not merges else ""
        print_escaped(f'from_pretrained("{out.parent}") loads it{needs}')
        return
    print_escaped(f'model.load_state_dict(safetensors.torch.load_file("{out}"))')
    if pretrained:
        command = f"hpctrain export {quote(str(run))} FOLDER{' --best' if best else ''}"
        print_escaped(f"for from_pretrained, name a folder: {command}")


def _write_merged(run: Path, out: Path, weights: SavedModel) -> None:
    """Write a configured run's model with its adapter merged, in float32 or float64."""
    from hpctrain.analysis.predict.trained_model import load_trained_model
    from hpctrain.config.loader import load_config
    from hpctrain.models.hugging_face import is_hf_model
    from hpctrain.models.lora import merge_adapter, widen_base
    from hpctrain.runs.hf_model_files import write_merged_folder

    config = load_config(run / "config.toml", needs_secrets=False).run
    try:
        module = load_trained_model(run, config, weights).module
        widen_base(module)  # bfloat16 would round small updates away
        if not is_hf_model(module):
            raise ConfigError("the adapter's base is no model of transformers")
        if module.name_or_path and Path(str(module.name_or_path)).resolve() == out.resolve():
            raise UsageError(f"{out} is the base that the run's adapter needs; name another folder")
        write_merged_folder(run, out, merge_adapter(module))
    except ConfigError as error:
        raise UsageError(f"{error}\nWith --adapter, the export is the adapter alone") from error


def _is_folder_name(name: str, *, pretrained: bool) -> bool:
    """Return True if the output is a folder; a Hugging Face model's is, unless named as a file."""
    if name.endswith("/") or Path(name).is_dir():
        return True
    return pretrained and Path(name).suffix != ".safetensors"


def _find_newest_model(run: Path, checkpoint: Path, step: int) -> tuple[Path, int]:
    """Return the final model file and its step if that is newer, or else the checkpoint's."""
    from hpctrain.runs.model_export import MODEL_FILE, check_is_final
    from hpctrain.runs.status import read_status
    from hpctrain.runs.status_text import is_custom_loop_run

    status = read_status(run)
    has_model_file = (run / MODEL_FILE).is_file() and not is_custom_loop_run(run)
    if has_model_file and status and status.state == "complete" and status.step > step:
        return run / MODEL_FILE, status.step
    check_is_final(run, step)
    return checkpoint, step


def _check_outputs(
    run: Path, out: Path, *, as_folder: bool, is_named: bool, is_newest: bool
) -> None:
    """Refuse a model file `out`, or the files beside it in a folder, if they would do harm."""
    from hpctrain.cli.earlier_outputs import is_export
    from hpctrain.cli.output_files import check_output_file, is_run_folder
    from hpctrain.runs.adapter_files import ADAPTER_MODEL_FILE
    from hpctrain.runs.checkpoint.manifest import MANIFEST_FILE
    from hpctrain.runs.hf_model_files import PRETRAINED_DIR, list_hf_files

    enclosing = out.resolve().parents[: 2 if as_folder else 1]
    if any((folder / MANIFEST_FILE).exists() for folder in enclosing):
        raise UsageError(
            f"{out} is inside a checkpoint's folder, which is deleted when newer checkpoints "
            "replace it. Export to a path outside the checkpoint"
        )
    if as_folder and is_run_folder(out.parent) and not out.parent.samefile(run):
        raise UsageError(f"{out.parent} is the folder of another run; name another folder")
    is_model = partial(is_export, run=run, is_newest=is_newest)
    check_output_file(out, is_model, is_named=is_named, runs=[run])
    # In the run's folder, and in that of an earlier model, the other files go with the model.
    if not as_folder or out.exists() or out.parent.resolve() == run.resolve():
        return
    check_output_file(out.with_name(ADAPTER_MODEL_FILE), lambda file: False, is_named=False)
    for file in list_hf_files(run):
        is_same = partial(filecmp.cmp, run / PRETRAINED_DIR / file)
        check_output_file(out.parent / file, is_same, is_named=False)
