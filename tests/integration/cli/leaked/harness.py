"""Run `rotator leaked`, and check which keys still work."""

import hashlib
import json
import os
import pty
import re
import select
import subprocess
from pathlib import Path

from tests.support.forkserver import ForkedCommand
from tests.support.stand import Stand

Ran = subprocess.CompletedProcess[str]


def run(text: str, *words: str, folder: Path, **environment: str) -> Ran:
    """Run the command with `text` on standard input, and check that it prints no unmasked key."""
    process = ForkedCommand(words, {"PATH": os.environ["PATH"], **environment}, folder)
    stdout, stderr = process.communicate(text, timeout=240)
    result = subprocess.CompletedProcess(words, process.returncode, stdout, stderr)
    assert "Traceback" not in result.stderr
    shown = re.sub(r"sk-or-v1-[0-9a-f]{3}\.\.\.[0-9a-f]{3,4}\b", "", result.stdout + result.stderr)
    assert "sk-or-" not in shown.replace("begin with sk-or-", "")
    return result


def leaked(stand: Stand, text: str, *words: str) -> Ran:
    result = run(
        text,
        "--config",
        str(stand.path),
        "--log-level",
        "info",
        "leaked",
        *words,
        folder=stand.folder,
        **stand.environment,
    )
    assert "sk-or-" not in "".join(map(json.dumps, stand.events()))
    return result


def hashed(plaintext: str) -> str:
    return hashlib.sha256(plaintext.encode()).hexdigest()


def works(stand: Stand, plaintext: str) -> bool:
    return bool(stand.sandbox.account.works(hashed(plaintext)))


def on_a_terminal(
    stand: Stand, *typed: str, words: tuple[str, ...] = ("leaked",)
) -> tuple[int, str]:
    """Respond to each prompt with one text, and return the exit code and the terminal output."""
    arguments = ["--config", str(stand.path), *words]
    environment = {"PATH": os.environ["PATH"], **stand.environment}
    terminal, slave = pty.openpty()
    process = ForkedCommand(
        arguments, environment, stand.folder, stdin=slave, output=(slave, slave)
    )
    os.close(slave)
    shown, answers = b"", list(typed)
    while select.select([terminal], [], [], 60)[0]:
        try:
            shown += os.read(terminal, 65536)
        except OSError:  # The command has exited.
            break
        if answers and shown.endswith(b": "):
            os.write(terminal, answers.pop(0).encode())
    try:
        # The streams close just before the exit, and a hangup at that moment would kill the command.
        code = process.wait(timeout=60)
    finally:
        os.close(terminal)
    return code, " ".join(shown.decode().split())
