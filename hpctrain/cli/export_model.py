"""The `hpctrain export` command, which writes a run's model as a safetensors file."""

from __future__ import annotations

from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from hpctrain.cli.arguments import Checkpoint
from hpctrain.cli.console_output import print_escaped, print_to_stderr
from hpctrain.errors import UsageError, WriteError


def export(
    run: Checkpoint,
    out: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE",
            help="Output file. For a Hugging Face model you can instead name a folder, which "
            "from_pretrained then loads. Default: model.safetensors in the run folder.",
        ),
    ] = None,
) -> None:
    """Export a run's model as a safetensors file for plain PyTorch."""
    from hpctrain.runs.checkpoint import atomic_io, manifest
    from hpctrain.runs.hf_model_files import copy_hf_files, export_adapter, has_hf_config
    from hpctrain.runs.model_export import MODEL_FILE, export_model
    from hpctrain.runs.status_text import read_last_step

    checkpoint = manifest.find_checkpoint_at_path(run)
    run_folder = checkpoint.path.parent.parent  # above checkpoints/
    pretrained = has_hf_config(run_folder)
    names_run = checkpoint.path != run  # False if the argument is the checkpoint itself
    if out is None:
        # The export of a named checkpoint must not replace that of the run's final model.
        step_file = f"model-{checkpoint.path.name}.safetensors"
        out = run_folder / (MODEL_FILE if names_run else step_file)
    elif pretrained and out.suffix != ".safetensors":
        out /= MODEL_FILE
    as_folder = pretrained and out.name == MODEL_FILE
    enclosing = [out.parent, out.parent.parent] if as_folder else [out.parent]
    if any((folder / manifest.MANIFEST_FILE).exists() for folder in enclosing):
        raise UsageError(
            f"{out} is inside a checkpoint's folder, which is deleted when newer checkpoints "
            "replace it. Export to a path outside the checkpoint"
        )
    try:
        if as_folder:
            copy_hf_files(run_folder, out.parent)
        export_model(checkpoint.path, out)
        if as_folder:
            export_adapter(run_folder, out.parent)
    except OSError as error:
        raise WriteError(f"{out}: {atomic_io.format_os_error(error)}") from None
    print_escaped(f"{out}: the model after step {checkpoint.step:,}")
    if names_run and (final_step := read_last_step(run_folder)) > checkpoint.step:
        print_to_stderr(
            f"warning: the run reached step {final_step:,}, but its newest good checkpoint "
            f"is of step {checkpoint.step:,}: the exported model lacks the steps in between"
        )
    if as_folder:
        print_escaped(f'from_pretrained("{out.parent}") loads it')
        return
    print_escaped(f'model.load_state_dict(safetensors.torch.load_file("{out}"))')
    if pretrained:
        command = f"hpctrain export {quote(str(run))} FOLDER"
        print_escaped(f"for from_pretrained, name a folder: {command}")
