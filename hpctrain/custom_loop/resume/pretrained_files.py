"""Saves what `hpctrain export` needs to turn a script's checkpoint into a Hugging Face folder."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from hpctrain.custom_loop.model.checkpointed_model import CheckpointedModel, unwrap_model
from hpctrain.data.loading.per_sample_seeding import temporary_seed
from hpctrain.errors import HpctrainError, warn_user
from hpctrain.params.dtensor import uses_fsdp1


def save_pretrained_files(
    folder: Path, models: Sequence[CheckpointedModel], preprocessors: Iterable[Any], step: int
) -> None:
    """Save a Hugging Face model's config and preprocessing, unless a resumed run has them. Local.

    Args:
        folder: The run folder.
        models: The script's models. Several are exported as a list, which has no config.
        preprocessors: The model's tokenizer or processor, if it is known.
        step: The step at which this job starts.
    """
    if len(models) != 1 or "transformers" not in sys.modules:
        return
    module = unwrap_model(models[0].user_model)
    is_self_sharded = getattr(getattr(module, "config", None), "distributed_config", None)
    # FSDP1's `state_dict` waits for all ranks. So does the `save_pretrained` of a model that
    # transformers has sharded, which is needed for an adapter.
    if uses_fsdp1(models[0].user_model) or (is_self_sharded and hasattr(module, "peft_config")):
        return
    with temporary_seed(0):  # imports and other libraries must not draw the loop's random numbers
        from hpctrain.runs.hf_model_files import has_foreign_files, has_hf_config, save_hf_files

        if step and has_hf_config(folder):
            return
        if has_foreign_files(folder):
            warn_user(
                f"warning: {folder}/pretrained holds your own files, so the model's config is not "
                "saved there. `hpctrain export` needs it for a Hugging Face folder"
            )
            return
        try:
            save_hf_files(folder, module, preprocessors)
        except HpctrainError as error:  # the script has not asked for them, and can save its model
            warn_user(f"warning: {error}. `hpctrain export` will write only the weights")
