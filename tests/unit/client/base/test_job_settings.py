"""The values that a job's variables take."""

import math
import re

import pytest

from seamark._base import job_settings
from seamark._base.job_settings import SETTINGS
from seamark._base.setting_types import Duration, Switch


def of_type(kind):
    return pytest.mark.parametrize(
        "setting", [each for each in SETTINGS.values() if isinstance(each.type, kind)], ids=str
    )


@of_type(Duration)
def test_each_duration_takes_units_and_both_words(setting):
    def read(text):
        return setting.read({setting.name: text})

    seconds = 3600 if setting is job_settings.KEEP_HOURS else 1
    assert read("90") == 90
    assert [read(text) * seconds for text in ("10m", " 2H ", "1.5 min", "45s")] == pytest.approx([600, 7200, 90, 45])
    assert read("none") == read("Never") == setting.type.unlimited
    assert read("") == setting.default
    for text in ("-1", "nan", "soon", "10x", "m", "1h30m"):
        with pytest.raises(ValueError, match=f"{setting}={text} is not a valid duration: set it to"):
            read(text)
        assert setting.read_or_default({setting.name: text}) == setting.default


@of_type(Switch)
def test_each_switch_takes_the_usual_words(setting):
    assert {setting.read({setting.name: text}) for text in ("1", "true", "Yes", "ON")} == {True}
    assert {setting.read({setting.name: text}) for text in ("0", "False", "no", " off")} == {False}
    with pytest.raises(ValueError, match=f"{setting}=maybe is not a switch"):
        setting.read({setting.name: "maybe"})


@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        ("MAX_OVERHEAD", {"": "auto", "Auto": "auto", "None": None, "0.1": 0.1}, ["0", "2", "2%", "never"]),
        ("SAVE_EVERY", {" ": None, "0": 0, "never": math.inf, "inf": math.inf, "1e3": 1000}, ["off"]),
        ("SAVE_TIMEOUT", {"": 30, "0.5": 0.5, "1d": 86_400, "none": 86_400}, ["0", "86401"]),
        ("OUTAGE_TIMEOUT", {"": 900, "0": 0, "none": math.inf}, []),
        ("WAIT_TIMEOUT", {"none": 0, "500ms": 0.5}, ["0"]),
        ("KEPT_SAVES", {"": 3, "1": 1}, ["0", "1.5", "all", "none"]),
        ("SNAPSHOT_MEGABYTES", {"": None, "0": 0}, ["4G", "none"]),
        ("WARM_NODES", {"": 1, "none": 0, "off": 0}, ["some"]),
        ("BAD_STEPS", {"": "stop", "Skip": "skip"}, ["no"]),
        ("PORT", {"2000": 2000, "tcp://10.0.0.1:80": None}, ["80", "http"]),
        ("SECRET_FILE", {"~/secret": "/home/me/secret"}, []),
        ("INCLUDE_OUTPUTS", {"": [], "out::~/logs": ["out", "/home/me/logs"]}, []),
        ("OWN_PACKAGES", {"a, b.c,": ["a", "b.c"]}, []),
    ],
)
def test_the_values_of_a_variable(name, good, bad, monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    setting = SETTINGS[f"SEAMARK_{name}"]
    for text, value in good.items():
        typed = {setting.name: text}
        assert setting.read(typed) == value
    for text in bad:
        with pytest.raises(ValueError, match=re.escape(f"{setting}={text} is not") + ".*: set it to"):
            setting.read({setting.name: text})
