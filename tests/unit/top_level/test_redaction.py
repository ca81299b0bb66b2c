"""What counts as a secret, and how it is masked. All secrets here are made up."""

from __future__ import annotations

import json
import shlex

import pytest

from hpctrain import redaction
from hpctrain.redaction import (
    MASK,
    redact_arguments,
    redact_output,
    redact_settings,
    redact_text,
    remember_secrets,
)

ISSUED = "hf_" + "MadeUp0123" * 3


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ("--token {} --fold 1", "made-up"),
        ("--api-key={} --fold 1", "s1"),
        ("--hub_token {}", "abc"),
        ("--service-token {}", "made-up-one"),
        ("--pwd {}", "abc"),
        ("--token {}", "a1b2c3"),
        ("--token {}", "qwhzkdnvbxmalrpt"),
        ("--client-key {}", "made-up"),
        ("--env CLIENT_KEY={}", "abc"),
        ("--service_token {}", "8351902746"),
        ("--model_key {}", "abcd28x10k3j9w7q"),
        ("--apiKey {}", "abc"),
        ("--password {}", "123456"),
        ("--db-pass={}", "a(b,c)"),
        ("wandb.key={} lr=0.1", "abc"),
        ("+logger.wandb.api_key={}", "abc"),
        ("--key {}", "0123456789abcdef0123"),
        ("--set=model.args.token={}", "made-up"),
        ("--env PGPASSWORD={}", "abc"),
        ("--env=SERVICE_KEY={}", "made-up-one"),
        ("--env AWS_SECRET_ACCESS_KEY={}", "/made+up/0"),
        ("--env HF_TOKEN_2={}", "abc"),
        ("--model-args token={},fold=1", "made-up"),
        ("bash -c 'TOKEN={} python train.py 1'", "abc"),
        ("bash -c 'python train.py --token {} --fold 1'", "made-up"),
        ("""--options '{{"password": "{}", "fold": 1}}'""", "a b"),
        ("--header 'Authorization: Bearer {}'", "madeup0123"),
        ("--header 'Authorization: Basic {}'", "bWFkZTp1cA=="),
        ("--token_hf {}", "made-up"),
        ("--secret {}", "made-up"),
        ("--client-secret {}", "1234"),
        ("--github-pat {}", "abc"),
        ("--env https_proxy=me:{}@proxy:80", "made-up"),
        ("--remote https://{0}:{0}@example.org/a.git", "0123456789abcdef"),
        ("--login {}", ISSUED),
        ("--data https://me:{}@example.org/a", "p@ss"),
        ("--data s3://me:{}@bucket/a", "made/up"),
        ("--remote https://{}@example.org/a.git", "0123456789abcdef"),
        ("--data 'https://example.org/a?token={}&fold=1'", "made-up"),
        ("--data 'https://example.org/a?fold=1&Expires={0}&Signature={0}'", "1700000000"),
        ("--data 'https://example.org/a?X-Amz-Date={0}&X-Amz-Signature={0}'", "abc"),
    ],
)
def test_only_the_secret_of_a_command_line_is_masked(line, secret):
    masked = shlex.split(line.format(MASK))
    assert redact_arguments(shlex.split(line.format(secret))) == masked
    assert redact_arguments(masked) == masked
    assert redact_text(line.format(MASK)) == line.format(MASK)


@pytest.mark.parametrize(
    "line",
    [
        "--tokenizer gpt2 --max_tokens 512 --num-tokens 5 --tokens data.bin --keep 3",
        "--pad_token [PAD] --eos_token_id 2 --eos-token endoftext --trigger-token sks",
        "--token cls token=true token=50256 --token '<s>' --token --fold 1",
        "--token kmer --token=codon --token 3mer --token bpe32k data.token=amino_acid",
        "--keep_token 0.7,0.7,0.7 --total_token 1000000000 --total_token 10_000_000",
        "--client-key hospital --model_key wideresnet28x10",
        "--key_dim 64 --sort_key length --label_key fine_label_2 --key sea_surface_temperature_2m",
        "--cache-key 0123456789abcdef0123 --object-key a/0123456789abcdef.parquet",
        "--token-file token.txt --password-file pw.txt --api-key-env NAME",
        "--use-auth-token data/fold1 --pass 2 --forward-pass fused --monkey patch",
        "--revision 0123456789abcdef0123456789abcdef01234567 --name sk-learn-baseline-of-2024",
        "hf_hub_download hf_distilbertbaseuncased HF_TOKEN=$HF_TOKEN PWD=/home/me",
        "https://example.org:8080/a@b?fold=1&se=2 ssh://git@example.org/a hf://datasets/a/b@main",
        "--private-key ~/.ssh/id GOOGLE_APPLICATION_CREDENTIALS=/etc/a.json PWD=/home/me@lab/a+b",
        "SSH_KEY=$HOME/.ssh/id_rsa --credentials keys/Project.json --private-key keys/a.pem",
        "--init-token painting --lang-token eng_Latn --token wordpiece --test-pat patient_03",
        "--h5-key temperature850hPa --data-key ImageNet2012train MONITOR_KEY=val_loss",
        "--lambda-secret 0.75 --n-secrets 4 --secret data/hidden --passwords leaked.txt",
        "--model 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 --name sk-learn-RandomForestClassifier",
        "abfss://container2020data@account.example.org/a http_proxy=http://proxy:80/a@b",
        "docker://ubuntu:22.04@sha256:0123456789abcdef",
    ],
)
def test_ordinary_arguments_stay(line):
    assert redact_arguments(shlex.split(line)) == shlex.split(line)
    assert redact_text(line) == line


def test_nested_settings_are_masked_by_name_and_by_format():
    def settings(secret, issued, number):
        args = {"token": secret, "login": issued, "auth": [secret], "password": number}
        plain = {"pad_token": "<pad>", "use_auth_token": True, "key_dim": 8, "lr": 0.1}
        return {"model": {"args": args | plain}, "credentials": {"store": secret}}

    assert redact_settings(settings("a b c d", ISSUED, 1234)) == settings(MASK, MASK, MASK)


@pytest.mark.parametrize(
    "text",
    [
        'args = {{token = "{}", depth = 2}}',
        "called with {{'api_key': '{}'}}",
        "export WANDB_API_KEY='{}'  # for the tracker",
        "now:   password = {}",
        "--set model.args.token={}: is too long",
        json.dumps('token = "{}"'),
    ],
)
def test_secrets_in_a_text_are_masked(text):
    assert redact_text(text.format("made-up")) == text.format(MASK)


@pytest.mark.parametrize(
    "text",
    [
        "the token 7 lies beyond the vocabulary; a password: give none",
        'token = os.environ["HF_TOKEN"]; load(name, token=token)',
        '{"eval/secret": 1.2345678901234e-05, "key": "lr.base"}',
    ],
)
def test_messages_source_code_and_numbers_stay(text):
    assert redact_text(text) == text


def test_a_remembered_secret_is_masked_without_its_name(monkeypatch):
    monkeypatch.setattr(redaction, "_remembered", set())
    settings = {"url": "https://me:open-sesame@example.org", "password": "a"}
    remember_secrets(settings, redact_settings(settings))
    assert redact_output("a login with open-sesame failed") == f"a login with {MASK} failed"
    assert redact_arguments(["open-sesame"]) == ["open-sesame"]
