"""What the owner of the applications does to them, at random."""

from __future__ import annotations

import re
import shutil
from datetime import timedelta
from itertools import count
from random import Random

from tests.applications.invariants import Checker
from tests.applications.model import RESTART, Application, Machine, Traffic, read_active_key

CHANGES = ("move", "rename", "delete", "paste", "broken", "flaky")


class Owner:
    """Changes an application, and tells rotator about it some days or weeks later, or never."""

    def __init__(self, machine: Machine, checker: Checker, random: Random) -> None:
        self._machine = machine
        self._checker = checker
        self._random = random
        self._numbers = count(1)
        self.applications: list[Application] = []

    def install(self, traffic: Traffic) -> None:
        """Start a new application with a key from the console, and add it."""
        name = f"{traffic}{next(self._numbers)}"
        now = self._machine.clock()
        application = Application(name, self._machine.home / name, traffic, last_request=now)
        application.directory.mkdir()
        application.env_file.write_text("PORT=80\n")
        self._paste_key(application)
        self._add(application)
        self.applications.append(application)

    def act(self) -> bool:
        """Complete the changes that are due, and perhaps cause an event. Return whether one began."""
        now = self._machine.clock()
        for application in self.applications[:]:
            if application.change and application.change_ends <= now:
                self._complete_change(application)
                self._checker.follow_keys(self.applications)
        if self._random.random() > 0.4:
            return False
        application = self._random.choice(self.applications)
        if self._random.random() < 0.3:
            self._leak(application)
        elif not application.change:
            self._begin_change(application)
        else:
            return False
        return True

    def _begin_change(self, application: Application) -> None:
        change = self._random.choice(CHANGES)
        days = self._random.choice((0, 3, 20, 50))
        self._machine.note(f"{application.target}: {change}, for {days} days")
        application.change = change
        application.change_ends = self._machine.clock() + timedelta(days=days)
        match change:
            case "move":
                parent = self._machine.home / f"moved{next(self._numbers)}"
                parent.mkdir()
                application.directory = application.directory.rename(
                    parent / application.directory.name
                )
            case "rename":
                name = f"renamed{next(self._numbers)}"
                self._edit_config(f'name = "{application.target}"', f'name = "{name}"')
                application.former_target = application.target
                application.target = name
            case "delete":
                shutil.rmtree(application.directory)
            case "paste":
                self._paste_key(application)
            case _:
                (application.directory / change).touch()
        if change in ("broken", "flaky") and self._random.random() < 0.5:
            self._machine.rotator("rotate", application.target)

    def _complete_change(self, application: Application) -> None:
        change = application.change
        self._machine.note(f"{application.target}: completing {change}")
        application.change = ""
        match change:
            case "move":
                self._add(application)
            case "paste":
                if not self._machine.works(read_active_key(application.env_file)):
                    self._paste_key(application)
                self._add(application)
            case "rename":
                self._edit_config(f'["{application.former_target}"]', f'["{application.target}"]')
                self._machine.rotator("deliver", application.target)
            case "delete":
                self._remove(application)
            case _:
                (application.directory / change).unlink()
        self._checker.allow_restart(application)

    def _leak(self, application: Application) -> None:
        if self._machine.works(key := application.loaded_key):
            self._machine.note(f"{application.target}: leak")
            self._machine.rotator("leaked", "--yes", given=key)
            self._checker.require_revoked(key)
            application.revoked_key = key

    def _paste_key(self, application: Application) -> None:
        """Comment out the application's key, paste a new one, and restart the application."""
        text = re.sub("(?m)^OPENROUTER", "# OPENROUTER", application.env_file.read_text())
        application.env_file.write_text(f"{text}OPENROUTER_API_KEY={self._machine.create_key()}\n")
        shutil.copy(application.env_file, application.directory / "loaded")

    def _add(self, application: Application) -> None:
        result = self._machine.rotator("add", application.env_file, "--restart", RESTART)
        self._checker.require_success("add", result)

    def _remove(self, application: Application) -> None:
        """Remove a deleted application with the command, or by deleting its tables."""
        name = application.target
        self.applications.remove(application)
        method = self._random.choice(("remove", "revoke", "edit"))
        if method == "edit" or not self._machine.has_command("remove"):
            tables = re.split(r"(?m)^(?=\[)", self._machine.config.read_text())
            self._machine.config.write_text("".join(t for t in tables if f'"{name}"' not in t))
        else:
            options = ["--revoke"] if method == "revoke" else []
            result = self._machine.rotator("remove", name, "--yes", *options)
            self._checker.require_success("remove", result)
            self._checker.accept_kept_keys(result.output)
        self.install(application.traffic)

    def _edit_config(self, old: str, new: str) -> None:
        text = self._machine.config.read_text()
        assert old in text, (old, text)
        self._machine.config.write_text(text.replace(old, new))
