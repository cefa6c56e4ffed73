"""Which arguments are printed or stored, and how a saved text refers to a secret."""

from collections import OrderedDict

import pytest

from seamark._base.secret_texts import SecretTexts
from seamark._base.secret_values import shown_line, stored_arguments

TOKEN, RENEWED = "q7Zk2mXw9Lp4", "a-longer-Yt5Rb8Nc1"


@pytest.mark.parametrize(
    "line",
    [
        "--input_key prompt --lr 3e-4 --max_new_tokens 10000000000 -v",
        "--model meta-llama/Llama-3-8B --device cuda:0 --out /tmp/tmp.a8Xk2/out --dtype=bf16",
        "optim.name=adamw +data.root=s3://sets/imagenet --useAmp config/gpt2.py",
    ],
)
def test_plain_arguments_are_shown(line):
    assert shown_line(["t.py", *line.split()]) == f"t.py {line}"


@pytest.mark.parametrize(
    ("arguments", "secret"),
    [
        (["--anything", TOKEN], TOKEN),
        ([TOKEN], TOKEN),
        ([f"-{TOKEN}"], TOKEN),
        ([f"{TOKEN}=="], TOKEN),
        ([f"--hook=https://host/services/{TOKEN}"], TOKEN),
        (["--db", "postgresql://ann:swordfish@host/db"], "swordfish"),
        (["--judge", '{"key": "swordfish"}'], "swordfish"),
        (["-H", "Authorization: Bearer swordfish"], "swordfish"),
        (["--password", "admin"], "admin"),
        (["--password", "admin=1"], "admin"),
        (["db.api_key=admin"], "admin"),
        (["PGPASSWORD=admin"], "admin"),
        (["--dbPassword", "admin"], "admin"),
        (["--passphrase_of_key", "admin"], "admin"),
        (["MYSQL_PWD=admin"], "admin"),
    ],
)
def test_a_possible_secret_is_neither_shown_nor_stored(arguments, secret):
    stored = stored_arguments(arguments)
    assert secret not in " ".join([shown_line(["t.py", *arguments]), *stored])
    assert shown_line(["t.py", *stored]) == shown_line(["t.py", *arguments])
    assert stored_arguments(stored) == stored
    assert stored_arguments([word.replace(secret, f"{secret}2") for word in arguments]) != stored


def test_only_names_numbers_and_short_words_are_stored():
    stored = stored_arguments(["--lr", "0.000125", "mode=fast", "--phrase", "correct-horse-battery", "\udcff"])
    assert stored[:4] == ["--lr", "0.000125", "mode=fast", "--phrase"]
    assert all(word.startswith("<sha256:") for word in stored[4:])


def secrets_of(environ, *arguments):
    secrets = SecretTexts()
    secrets.add_job(environ, arguments)
    return secrets


def texts_with(token):
    return [f"Bearer {token}", {token: (token.encode(), 1.5)}, OrderedDict(a={f"{token}/{token}"}), "computed"]


@pytest.mark.parametrize(
    "job_with",
    [
        lambda token: secrets_of({"ANYTHING": token}),
        lambda token: secrets_of({"DATABASE": f"postgresql://ann:{token}@host/db"}),
        lambda token: secrets_of({}, "--judge", f'{{"model": "a", "key": "{token}"}}'),
        lambda token: secrets_of({}, "first", token),
    ],
)
@pytest.mark.parametrize("later", [TOKEN, RENEWED])
def test_a_saved_text_gets_the_secret_of_the_job_that_restores_it(job_with, later):
    texts = texts_with(TOKEN)
    saved = job_with(TOKEN).referred(texts)
    assert TOKEN not in repr(saved)
    assert texts == texts_with(TOKEN)
    assert repr(job_with(later).resolved(saved, pytest.fail)) == repr(texts_with(later))


def test_a_missing_source_is_named():
    missing = []
    saved = secrets_of({"ANYTHING": TOKEN}).referred(f"Bearer {TOKEN}")
    assert secrets_of({}).resolved(saved, missing.append) == "Bearer <hidden>"
    assert missing == ["ANYTHING"]


def test_words_and_the_names_of_jobs_and_files_are_saved_as_they_are(tmp_path):
    (tmp_path / f"run-{TOKEN}").mkdir()
    environ = {"RUN": TOKEN, "STAGE": "training", "HOSTNAME": "7f3a9c2e1b4d", "WANDB_RUN_ID": "x8k2m9q1"}
    texts = ["training on 7f3a9c2e1b4d as x8k2m9q1", "accuracy", f"{tmp_path}/run-{TOKEN}/deleted.pt"]
    assert secrets_of(environ, "--sort_key", "accuracy").referred(texts) is texts
