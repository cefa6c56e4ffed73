"""Passwords in addresses reach neither logs nor people."""

from __future__ import annotations

import logging
import sys

import pytest

from seamark._base.passwords import without_passwords
from seamark._worker.errors.error_report import describe
from seamarkd.config.loading import load
from seamarkd.config.settings import SettingsError
from seamarkd.runtime.logs import JsonFormatter, TextFormatter

URL = "https://ann:hunter2@proxy:3128/x"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"can't reach {URL}: timed out", "can't reach https://ann:***@proxy:3128/x: timed out"),
        ("redis://:hunter2@host/0 and s3://id:hun@ter2@b", "redis://:***@host/0 and s3://id:***@b"),
        ("tcp://127.0.0.1:29710 of me@host", "tcp://127.0.0.1:29710 of me@host"),
        ("tcp://[::1]:29710, user@host", "tcp://[::1]:29710, user@host"),
        ("ssh://ann@host:22/a:b@c", "ssh://ann@host:22/a:b@c"),
        ("nothing", "nothing"),
    ],
)
def test_only_the_password_of_a_url_is_masked(text: str, expected: str) -> None:
    assert without_passwords(text) == expected


def test_a_failure_description_masks_passwords() -> None:
    assert "https://ann:***@proxy" in (text := describe(ValueError(f"no answer from {URL}")).text)
    assert "hunter2" not in text


@pytest.mark.parametrize("formatter", [TextFormatter("agent"), JsonFormatter("agent")])
def test_daemon_logs_mask_passwords(formatter: logging.Formatter) -> None:
    try:
        raise ValueError(URL)
    except ValueError:
        record = logging.LogRecord("x", logging.ERROR, "x", 1, "failed: %s", (URL,), sys.exc_info())
    record.address = URL
    line = formatter.format(record)
    assert "hunter2" not in line
    assert line.count("ann:***@proxy") >= 3


def test_the_error_for_an_invalid_setting_masks_passwords() -> None:
    with pytest.raises(SettingsError) as raised:
        load(None, {"SEAMARK_LIGHTHOUSE_ADDRESS": URL}, {})
    assert "ann:***@proxy" in str(raised.value)
    assert "hunter2" not in str(raised.value) + "".join(raised.value.problems)
