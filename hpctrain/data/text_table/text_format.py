"""Learns from a pretrained model's configuration and tokenizer how the model takes texts."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from hpctrain.data.sources.tokenizer import load_tokenizer
from hpctrain.data.text_table.chat import PLAIN_TEMPLATE
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.data.config import TextTable

Job = Literal["classification", "chat", "text_to_text"]
"""What the model does with a row. "classification" includes regression."""
AUTO_CLASSES: dict[Job, str] = {
    "classification": "AutoModelForSequenceClassification",
    "chat": "AutoModelForCausalLM",
    "text_to_text": "AutoModelForSeq2SeqLM",
}
NO_LIMIT = 10**9
_NAME = "pretrained_model_name_or_path"
_HUB_ARGUMENTS = (
    "revision", "subfolder", "cache_dir", "token", "local_files_only", "trust_remote_code",
)  # fmt: skip
"""The arguments of a model's `from_pretrained` that also say where its tokenizer is."""
_POSITIONS_AFTER_PADDING = re.compile(
    r"roberta|camembert|mpnet|longformer|luke|xmod|data2vec|ibert|esm"
)
"""The model types whose first position has the number of the pad token plus one."""


@dataclass(frozen=True)
class TextFormat:
    """How rows become a model's inputs. A run stores it, as `DataSets.fields`."""

    job: Job
    max_tokens: int
    pad_token_id: int
    has_token_types: bool = False
    """True if the model is told which tokens belong to the second text of a pair."""
    pads_left: bool = False
    """True for a classifier that reads the last position of a batch, as XLNet does."""
    n_embeddings: int = 0
    """The size of the model's vocabulary; 0 if it is unknown."""
    model_classes: list[str] = field(default_factory=list)
    """The names of the pretrained head's outputs."""
    answer_tokens: list[int] = field(default_factory=list)
    """The special and added tokens in the answers with which the run began."""
    has_earlier_rules: bool = False
    """True for a stored run that keeps its tokens, although a new run might get others."""


def prepare_tokenizer(
    config: TextTable,
    model_kind: str,
    model_args: Mapping[str, Any],
    stored: TextFormat | None = None,
    saved_folder: Path | None = None,
) -> tuple[Any, TextFormat]:
    """Return the tokenizer, ready for use and for export, and the format of the texts. Local.

    Args:
        config: The [data] section.
        model_kind: The value of `model.kind`.
        model_args: The value of `model.args`.
        stored: The format of a run that is resumed or evaluated.
        saved_folder: That run's Hugging Face files. Their tokenizer is preferred, because the hub
            may have another one by now.

    Raises:
        ConfigError: The model does not fit the job, or takes fewer tokens than `max_tokens`.
        DataError: The tokenizer cannot be loaded.
    """
    if stored and saved_folder and (saved_folder / "tokenizer_config.json").is_file():
        tokenizer = load_tokenizer(str(saved_folder), **_pick(model_args, "trust_remote_code"))
    elif config.tokenizer:
        tokenizer = load_tokenizer(config.tokenizer)
    else:
        tokenizer = load_tokenizer(
            model_args[_NAME],
            f"the tokenizer of model.args.{_NAME}",
            **_pick(model_args, *_HUB_ARGUMENTS),
        )
    if tokenizer.pad_token is None:
        # The attention mask hides padding, so any token serves, and the model needs no new one.
        tokenizer.pad_token = tokenizer.eos_token or tokenizer.unk_token
    if tokenizer.pad_token is None:
        raise ConfigError("the tokenizer has no pad token and no end token; set data.tokenizer")
    if stored:
        form = replace(stored, max_tokens=config.max_tokens or stored.max_tokens)
    else:
        model = _load_model_config(config.tokenizer, model_args)
        form = _choose_format(config, model_kind, model, tokenizer)
        if form.job == "classification" and model and model.is_encoder_decoder:
            # It counts a row's end tokens, so the HTML tag </s> must stay text, also in an export.
            tokenizer.split_special_tokens = tokenizer.init_kwargs["split_special_tokens"] = True
    if form.job == "chat":
        if not tokenizer.chat_template and tokenizer.eos_token is None:
            raise ConfigError(
                "the tokenizer has neither a chat template nor an end token, so an answer cannot "
                "end. Instruction tuning needs a causal language model such as GPT-2"
            )
        tokenizer.chat_template = tokenizer.chat_template or _make_plain_template(tokenizer, form)
    elif form.max_tokens < NO_LIMIT:
        tokenizer.model_max_length = form.max_tokens  # A pipeline then cuts texts as training did.
        tokenizer.padding_side = "left" if form.pads_left else "right"
    return tokenizer, form


def describe_wrong_class(given: str, job: Job) -> str:
    """Return the error text for a model class that cannot do a job."""
    purposes = {
        "classification": "predict data.targets from a text",
        "chat": "learn answers with a decoder",
        "text_to_text": "learn answers with an encoder-decoder model",
    }
    return (
        f"{given} cannot {purposes[job]}; in [model], write "
        f'kind = "transformers:{AUTO_CLASSES[job]}.from_pretrained"'
    )


def _make_plain_template(tokenizer: Any, form: TextFormat) -> str:
    """Return `PLAIN_TEMPLATE`, with the end token in front if the tokenizer puts it there."""
    starts_with_end = tokenizer.encode("User")[:1] == [tokenizer.eos_token_id]
    if (
        starts_with_end
        and tokenizer.bos_token == tokenizer.eos_token
        and not form.has_earlier_rules
    ):
        return "{{ bos_token }}" + PLAIN_TEMPLATE
    return PLAIN_TEMPLATE


def _pick(arguments: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: arguments[name] for name in names if name in arguments}


def _load_model_config(tokenizer_name: str | None, model_args: Mapping[str, Any]) -> Any:
    """Return the configuration that `from_pretrained` will give the model, or None."""
    load = import_module("transformers").AutoConfig.from_pretrained
    # These arguments concern only the weights. The configuration would reject some of their values.
    left_out = ("dtype", "torch_dtype", "quantization_config")
    arguments = {key: value for key, value in model_args.items() if key not in left_out}
    with suppress(OSError, KeyError):  # The folder of an adapter names that of its base.
        adapter = json.loads(Path(arguments[_NAME], "adapter_config.json").read_bytes())
        arguments[_NAME] = adapter["base_model_name_or_path"]
    try:
        return load(**{_NAME: tokenizer_name, "trust_remote_code": False} | arguments)
    except Exception:  # noqa: BLE001 - each configuration class raises its own error types
        # A user's function need not have one. Any other cause is explained when the model loads.
        return None


def _choose_format(config: TextTable, model_kind: str, model: Any, tokenizer: Any) -> TextFormat:
    job: Job = "classification"
    if not config.targets:
        has_encoder = model.is_encoder_decoder if model else "Seq2Seq" in model_kind
        job = "text_to_text" if has_encoder else "chat"
    class_name = model_kind.removeprefix("transformers:").removesuffix(".from_pretrained")
    # Other classes are checked once the model is built.
    is_generic = class_name in (*AUTO_CLASSES.values(), "AutoModel", "AutoModelForMaskedLM")
    if is_generic and class_name != AUTO_CLASSES[job]:
        raise ConfigError(describe_wrong_class(class_name, job))
    if job == "text_to_text" and (config.messages or config.system or config.system_prompt):
        raise ConfigError(
            "data.messages and system prompts need a decoder, and this is an encoder-decoder "
            "model; name the columns in data.prompt, which takes a list, and data.answer instead"
        )
    if job == "text_to_text" and not getattr(tokenizer, "tgt_lang", True):
        raise ConfigError(
            "the tokenizer marks each text with its language, and has not been told the languages. "
            "Load it with AutoTokenizer.from_pretrained(NAME, src_lang=..., tgt_lang=...), call "
            "its save_pretrained(FOLDER), and name that folder in data.tokenizer"
        )
    text_model = model.get_text_config() if model and not model.is_encoder_decoder else model
    is_classifier = job == "classification"
    return TextFormat(
        job,
        _choose_max_tokens(config, text_model, tokenizer),
        tokenizer.pad_token_id,
        has_token_types=is_classifier and "token_type_ids" in tokenizer.model_input_names,
        pads_left=is_classifier and getattr(model, "summary_type", "") == "last",
        n_embeddings=getattr(text_model, "vocab_size", None) or 0,
        model_classes=[str(name) for _, name in sorted(model.id2label.items())] if model else [],
    )


def _choose_max_tokens(config: TextTable, model: Any, tokenizer: Any) -> int:
    positions = getattr(model, "max_position_embeddings", None) or -1
    if positions < 0:
        positions = NO_LIMIT
    elif _POSITIONS_AFTER_PADDING.search(model.model_type):
        positions -= (model.pad_token_id or 0) + 1
    max_tokens = config.max_tokens or int(min(positions, tokenizer.model_max_length))
    relative = ("rope_parameters", "rope_theta", "relative_attention")
    if max_tokens > positions and not any(getattr(model, name, None) for name in relative):
        raise ConfigError(
            f"data.max_tokens = {max_tokens}, but the model takes at most {positions:,} tokens; "
            "lower the key, or remove it"
        )
    n_texts = len(config.input_columns) if config.inputs else 1 + bool(config.answer)
    n_special = tokenizer.num_special_tokens_to_add(pair=n_texts == 2)
    # Below this, a tokenizer does not cut at all.
    if max_tokens < (least := n_special + n_texts):
        raise ConfigError(
            f"data.max_tokens = {max_tokens} leaves no room for a text; write at least {least}"
        )
    return max_tokens
