"""`hpctrain export` of a script's Hugging Face model gives what `save_pretrained` would."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import hpctrain
from hpctrain.cli.export_model import export
from hpctrain.custom_loop.resume.pretrained_files import save_pretrained_files
from tests.support.framework_runs import assert_same_model, run, stop

pytestmark = [pytest.mark.frameworks("transformers", "peft"), pytest.mark.filterwarnings("ignore")]

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijk"]
TOKENS = torch.arange(5, 16)[None]
CLASSES = {0: "bad", 1: "good"}


@pytest.fixture
def base(tmp_path):
    """A BERT without a pooler."""
    import transformers as hf

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = hf.BertConfig(vocab_size=len(WORDS), num_hidden_layers=1, **sizes)
    hf.BertForMaskedLM(config).save_pretrained(tmp_path / "base")
    return tmp_path / "base"


def load_classifier(folder, **options):
    import transformers as hf

    return hf.AutoModelForSequenceClassification.from_pretrained(folder, **options)


def tune(comm, model, out, stop_at=None, **options):
    import transformers as hf

    from hpctrain.callbacks.transformers import track

    class Stop(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == stop_at:
                stop(comm)

    tokenizer = hf.BertTokenizer(vocab={word: index for index, word in enumerate(WORDS)})
    data = [{"input_ids": [5 + row % 2, 7, 8], "labels": row % 2} for row in range(8)]
    args = hf.TrainingArguments(
        f"{out}-own", per_device_train_batch_size=2, learning_rate=0.05, use_cpu=True,
        report_to=[], disable_tqdm=True, **{"save_strategy": "no"} | options,
    )  # fmt: skip
    trainer = hf.Trainer(model, args, None, data, data, tokenizer, callbacks=[Stop()])
    trainer.train(resume_from_checkpoint=track(trainer, out=out, comm=comm))


KEEP_BEST = {
    "eval_strategy": "epoch",
    "save_strategy": "epoch",
    "load_best_model_at_end": True,
    "metric_for_best_model": "loss",
    "greater_is_better": True,  # so that the last model is not the best
}


@pytest.mark.parametrize(("stop_at", "options"), [(3, {}), (None, {}), (None, KEEP_BEST)])
def test_a_trainer_run_exports_its_model_classes_and_tokenizer(base, stop_at, options, tmp_path):
    import transformers as hf

    model = load_classifier(base, id2label=CLASSES)
    run(tune, model, tmp_path / "run", stop_at, **options)
    export(tmp_path / "run", f"{tmp_path}/export/")
    model.save_pretrained(tmp_path / "expected")
    exported, expected = (
        load_file(tmp_path / n / "model.safetensors") for n in ("export", "expected")
    )
    torch.testing.assert_close(exported, expected, rtol=0, atol=0)
    assert load_classifier(tmp_path / "export").config.id2label == CLASSES
    assert hf.AutoTokenizer.from_pretrained(tmp_path / "export")("a").input_ids == [2, 5, 3]


def test_a_resumed_adapter_loads_with_its_new_head_and_pooler(base, tmp_path):
    import peft

    for stop_at in 3, 6:  # each job draws another pooler, and the checkpoint restores the first
        model = peft.get_peft_model(load_classifier(base), peft.LoraConfig(task_type="SEQ_CLS"))
        run(tune, model, tmp_path / "run", stop_at)
    (tmp_path / "adapter").mkdir()
    export(tmp_path / "run", str(tmp_path / "adapter"))
    loaded = peft.AutoPeftModelForSequenceClassification.from_pretrained(tmp_path / "adapter")
    torch.testing.assert_close(loaded.eval()(TOKENS).logits, model.eval()(TOKENS).logits)


def loop(comm, model, out):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    track = hpctrain.track(model, optimizer, out=out, comm=comm)
    for _ in track.steps(2):
        optimizer.zero_grad()
        model(TOKENS).logits.sum().backward()
        optimizer.step()
    track.join()


def test_a_model_of_a_plain_loop_is_exported_too(base, tmp_path):
    model = load_classifier(base)
    run(loop, model, tmp_path / "run")
    export(tmp_path / "run", str(tmp_path / "export"))
    assert_same_model(load_classifier(tmp_path / "export"), model, TOKENS)


def test_a_scripts_own_files_in_pretrained_are_neither_deleted_nor_exported(base, tmp_path):
    model = load_classifier(base)
    own = tmp_path / "pretrained" / "encoder.pt"
    own.parent.mkdir()
    own.touch()
    save_pretrained_files(tmp_path, [SimpleNamespace(user_model=model)], [], step=5)
    assert own.exists()
    run(loop, model, tmp_path / "run")
    load_classifier(base).save_pretrained(tmp_path / "run" / "pretrained")
    export(tmp_path / "run", f"{tmp_path}/export/")
    exported = load_file(tmp_path / "export" / "model.safetensors")
    assert torch.equal(exported["classifier.bias"], model.classifier.bias)
    save_pretrained_files(tmp_path / "run", [SimpleNamespace(user_model=model)], [], step=0)
    assert (tmp_path / "run" / "pretrained" / "model.safetensors").exists()


def test_an_adapter_keeps_added_tokens_without_asking_the_hub(base, tmp_path, monkeypatch):
    import peft

    asked = []
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    monkeypatch.setattr(peft.utils.other, "file_exists", lambda *names: asked.append(names))
    for name, source in ("local", str(base)), ("remote", "nobody/nothing"):
        model = load_classifier(base)
        model.resize_token_embeddings(20)
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS"))
        model.peft_config["default"].base_model_name_or_path = source
        run(loop, model, tmp_path / name)
    assert asked == []
    export(tmp_path / "local", f"{tmp_path}/export/")
    tensors = load_file(tmp_path / "export" / "adapter_model.safetensors")
    assert any("word_embeddings" in name for name in tensors)


def test_rank_0_does_not_read_the_state_of_fsdp1_alone(base, tmp_path):
    from torch.distributed.fsdp import FullyShardedDataParallel

    model = load_classifier(base)
    unit = object.__new__(FullyShardedDataParallel)
    torch.nn.Module.__init__(unit)
    unit._fsdp_wrapped_module = model.classifier
    model.classifier = unit
    gathers = []
    unit.register_state_dict_pre_hook(lambda *_: gathers.append(True))
    save_pretrained_files(tmp_path, [SimpleNamespace(user_model=model)], [], step=0)
    assert not gathers


def test_a_script_trains_although_the_files_cannot_be_made(base, tmp_path, monkeypatch):
    model = load_classifier(base)
    monkeypatch.setattr(type(model.config), "save_pretrained", lambda *_: 1 / 0)
    run(loop, model, tmp_path / "run")
    export(tmp_path / "run", f"{tmp_path}/export/")
    assert [file.name for file in (tmp_path / "export").iterdir()] == ["model.safetensors"]
