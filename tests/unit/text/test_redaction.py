"""What counts as a secret, and what stays as it is."""

import pytest

from nnlo.text.redaction import equal_but_for_secrets, redact, redact_command

SECRETS = [
    *({name: "madeup"} for name in ("token", "hfToken", "API_KEY", "key", "db_password", "copy_command")),
    {"hub": [{"credentials": {"user": "madeup"}}]},
    {"url": "https://me:madeup@host.invalid/a"},
    {"url": "https://host.invalid/a?v=1&X-Amz-Signature=madeup&access_token=madeup"},
]


@pytest.mark.parametrize("value", SECRETS)
def test_a_secret_becomes_a_mark_that_stands_for_it(value):
    stored = redact(value)
    assert "madeup" not in str(stored)
    assert redact(stored) == stored
    assert equal_but_for_secrets(stored, value)


@pytest.mark.parametrize("name", ["num_tokens", "tokenizer", "key_dim", "label_key", "keys", "pad_token", "monkey"])
def test_ordinary_names_and_numbers_stay(name):
    value = {name: "text", "token": 3, "use_auth_token": True, "key": None}
    assert redact(value) == value


def test_secrets_of_the_environment_become_marks_under_any_name(monkeypatch):
    for name, text in {"HF_TOKEN": "madeup-value", "PIN_SECRET": "7654321098", "OMPI_COMMAND": "train_it.py"}.items():
        monkeypatch.setenv(name, text)
    value = {"hub": ["madeup-value", b"madeup-value"], "params": "hub=madeup-value,width=3", "pin": 7654321098}
    stored = redact(value)
    assert "madeup" not in str(stored) and "7654321098" not in str(stored)
    assert redact(stored) == stored
    assert equal_but_for_secrets(stored, value)
    assert not equal_but_for_secrets(stored, value | {"params": "hub=madeup-value,width=4"})
    assert redact({"model": "train_it.py"}) == {"model": "train_it.py"}


def test_the_rest_of_a_url_is_compared():
    stored = redact("s3://me:one@host/a")
    assert equal_but_for_secrets(stored, redact("s3://me:two@host/a"))
    assert not equal_but_for_secrets(stored, redact("s3://me:one@host/b"))


@pytest.mark.parametrize(
    "words",
    [
        ["--copy-command", "get madeup {} {}"],
        ["--api-key=madeup"],
        ["--model-params", "n=1,token=a madeup"],
        ["-genv", "HF_TOKEN", "madeup"],
        ["-c", "python x.py --hf_token madeup"],
        ["-c", "A=1 TOKEN='a madeup' x"],
        ["PASSWORD=a madeup"],
    ],
)
def test_a_command_line_loses_only_its_secrets(words):
    line = redact_command(["train", *words, "--epochs", "2"])
    assert "madeup" not in line
    assert line.endswith("--epochs 2")
