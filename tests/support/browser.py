"""Chromium without a window, driven over a pipe by the DevTools protocol."""

from __future__ import annotations

import base64
import json
import os
import select
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from support.requirements import require

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
QUIET = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
)
ANSWER_TIMEOUT = 30.0
WAIT_TIMEOUT = 20.0
SIZES = {"desktop": (1280, 900, False), "wide": (1400, 1200, False), "phone": (390, 844, True)}

BROKEN_WORDS = r"""(() => {
    const broken = [], range = document.createRange(), walk = document.createTreeWalker(document.body, 4);
    while (walk.nextNode()) {
        const node = walk.currentNode, parent = node.parentElement;
        if (!parent.closest("table") || parent.closest(".hidden")) continue;
        // In a sentence, a line may end after a hyphen.
        for (const word of node.data.matchAll(parent.closest(".text, thead") ? /\b[\w:]{1,14}\b/g : /\S+/g)) {
            range.setStart(node, word.index);
            range.setEnd(node, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) broken.push(word[0]);
        }
    }
    return broken;
})()"""


class LeftPageError(Exception):
    """The browser went to another page during a script."""


class Browser:
    """A browser with one page.

    Attributes:
        errors: what the page's scripts and its security policy complained about.
    """

    def __init__(self, commands: int, answers: int) -> None:
        self._commands = commands
        self._answers = answers
        self._read = b""
        self._number = 0
        self._session = ""
        self.errors: list[str] = []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **arguments: Any) -> dict[str, Any]:
        """What the browser answers to a command."""
        self._number += 1
        command = {"id": self._number, "method": method, "params": arguments}
        if self._session:
            command["sessionId"] = self._session
        os.write(self._commands, json.dumps(command).encode() + b"\0")
        deadline = time.monotonic() + ANSWER_TIMEOUT
        while True:
            message = self._next(deadline)
            if message.get("id") == self._number:
                error = message.get("error", {}).get("message", "")
                if "context" in error or "navigated" in error:
                    raise LeftPageError(error)
                assert not error, (method, error)
                return dict(message["result"])
            if message.get("method") == "Runtime.exceptionThrown":
                self.errors.append(str(message["params"]["exceptionDetails"]))
            elif message.get("method") == "Log.entryAdded" and message["params"]["entry"]["level"] == "error":
                self.errors.append(message["params"]["entry"]["text"])

    def _next(self, deadline: float) -> dict[str, Any]:
        while b"\0" not in self._read:
            assert select.select([self._answers], [], [], max(0.0, deadline - time.monotonic()))[0], "no answer"
            block = os.read(self._answers, 1 << 20)
            assert block, "the browser has ended"
            self._read += block
        message, _, self._read = self._read.partition(b"\0")
        return dict(json.loads(message))

    def open(self, url: str) -> None:
        """Opens a page, and waits until it is loaded."""
        self.call("Page.navigate", url=url)
        self.wait(f"document.readyState == 'complete' && location.href.startsWith({json.dumps(url)})")

    def run(self, script: str) -> Any:
        """The value of an expression in the page."""
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, (script, answer["exceptionDetails"])
        return answer["result"].get("value")

    def wait(self, condition: str) -> Any:
        """The first true value of an expression."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        while True:
            with suppress(LeftPageError):
                if value := self.run(condition):
                    return value
            assert time.monotonic() < deadline, f"{condition}: not within {WAIT_TIMEOUT:g} s\n{self.text()}"
            time.sleep(0.02)

    def text(self) -> str:
        return str(self.run("document.body.innerText"))

    def press(self, key: str, code: int, text: str = "") -> None:
        """Presses a key of the keyboard."""
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, text=text)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def show_on(self, device: str, *, dark: bool = False) -> None:
        """The size of the screen, and its colours."""
        width, height, is_phone = SIZES[device]
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=is_phone
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def check_layout(self) -> None:
        """Nothing is beside the screen, and no line of a table ends inside a word, a name or a time."""
        assert self.run("document.documentElement.scrollWidth <= innerWidth")
        assert self.run(BROKEN_WORDS) == []

    def screenshot(self, path: Path) -> None:
        """Writes the visible part of the page as WebP."""
        image = self.call("Page.captureScreenshot", format="webp", quality=80)["data"]
        path.write_bytes(base64.b64decode(image))


@contextmanager
def browser(home: Path) -> Iterator[Browser]:
    """A browser with an empty profile, which ends with the block."""
    require(CHROMIUM, "Chromium is not installed")
    # The browser has the pipe as descriptors 3 and 4. bash moves them there, after all others are closed.
    command_out, command_in = os.pipe()
    answer_out, answer_in = os.pipe()
    options = [*QUIET, *(["--no-sandbox"] if os.geteuid() == 0 else []), f"--user-data-dir={home / 'profile'}"]
    started = subprocess.Popen(
        ["bash", "-c", f'exec "$@" 3<&{command_out} 4>&{answer_in}', "bash", CHROMIUM, *options, "about:blank"],
        pass_fds=(command_out, answer_in),
        stderr=(home / "browser.log").open("w"),
        env=os.environ | {"HOME": str(home)},
    )
    os.close(command_out)
    os.close(answer_in)
    try:
        made = Browser(command_in, answer_out)
        yield made
        made._session = ""
        made.call("Browser.close")
        started.wait(20.0)
    finally:
        started.kill()
        started.wait()
        os.close(command_in)
        os.close(answer_out)
