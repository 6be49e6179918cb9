"""What the owner of the applications does to them, at random."""

import re
import shlex
import shutil
from contextlib import chdir
from datetime import timedelta
from itertools import count
from random import Random

from rotator.sandbox.openrouter import key_hash
from tests.applications.invariants import Checker
from tests.applications.model import (
    MONTHLY_LIMIT,
    PUSH,
    RESTART,
    Application,
    Machine,
    Setup,
    Target,
    Traffic,
    read_active_key,
)

CHANGES = ("move", "rename", "delete", "paste", "broken", "flaky")
PUSH_CHANGES = ("rename", "delete", "broken", "flaky")


class Owner:
    """Changes an application, and follows rotator's advice some days or weeks later."""

    def __init__(self, machine: Machine, checker: Checker, random: Random) -> None:
        self._machine = machine
        self._checker = checker
        self._random = random
        self._numbers = count(1)
        self._reused_names: set[str] = set()
        self._held_names: set[str] = set()
        self.applications: list[Application] = []

    def install(self, setup: Setup, traffic: Traffic, reused_name: str = "") -> None:
        """Start a new application with a key from the console or from its peer, and add it."""
        name = f"{traffic}{next(self._numbers)}"
        peer = next((app for app in self.applications if app.target.setup is setup), None)
        target = (
            peer.target
            if peer
            else Target(reused_name or name, name, setup, has_reused_name=bool(reused_name))
        )
        now = self._machine.clock()
        application = Application(target, self._machine.home / name, traffic, last_request=now)
        application.directory.mkdir()
        application.env_file.write_text("PORT=80\n")
        self._paste_key(application, read_active_key(peer.env_file) if peer else None)
        options = [application.env_file, "--restart", RESTART]
        if setup is Setup.PUSHED:
            replaced = key_hash(application.loaded_key)
            options = ["--name", target.name, "--push", PUSH, "--replaces", replaced]
        elif setup is Setup.LIMITED:
            options += ["--name", target.name, "--limit", MONTHLY_LIMIT]
        secrets = self._machine.list_served_keys().keys()
        with chdir(application.directory):
            self._run("add", *options)
        if reused_name:
            (target.secret,) = self._machine.list_served_keys().keys() - secrets
        self.applications.append(application)

    def act(self) -> bool:
        """Complete the changes that are due, and perhaps cause an event. Return whether one began."""
        now = self._machine.clock()
        for application in self.applications[:]:
            if application.target.hold_ends and application.target.hold_ends <= now:
                self._release(application.target)
            if application.change and application.change_ends <= now:
                self._complete_change(application)
            self._checker.follow_keys(self.applications)
        if self._random.random() > 0.5:
            return False
        application = self._random.choice(self.applications)
        event = self._random.random()
        if event < 0.25:
            self._leak(application)
        elif event < 0.4:
            self._hold(application.target)
        elif not any(app.change for app in self._list_applications(application.target)):
            self._begin_change(application)
        else:
            return False
        return True

    def _list_applications(self, target: Target) -> list[Application]:
        return [app for app in self.applications if app.target is target]

    def _allow_restarts(self, target: Target) -> None:
        for application in self._list_applications(target):
            self._checker.allow_restart(application)

    def _hold(self, target: Target) -> None:
        target.hold_ends = self._machine.clock() + timedelta(days=self._random.choice((10, 45)))
        self._run("hold", target.name, "--why", "maintenance")

    def _release(self, target: Target) -> None:
        target.hold_ends = None
        self._machine.rotator("release", target.name)
        self._allow_restarts(target)

    def _begin_change(self, application: Application) -> None:
        target = application.target
        change = self._random.choice(PUSH_CHANGES if target.setup is Setup.PUSHED else CHANGES)
        hides_use = self._machine.account.deviations.last_used_at_ignores_free_calls
        if hides_use and application.traffic is Traffic.FREE:
            change = self._random.choice((change, "stale", "stale"))
        days = self._random.choice((0, 3, 20, 50))
        self._machine.note(f"{application}: {change}, for {days} days")
        application.change = change
        application.change_began = self._machine.clock()
        application.change_ends = self._machine.clock() + timedelta(days=days)
        match change:
            case "move":
                parent = self._machine.home / f"moved{next(self._numbers)}"
                parent.mkdir()
                application.directory = application.directory.rename(
                    parent / application.directory.name
                )
            case "rename":
                target.former_name = target.name
                if target.hold_ends:  # The former name keeps the hold, so `add` refuses that name.
                    self._held_names.add(target.name)
                may_return = target.secret not in (target.name, *self._reused_names)
                target.name = target.secret if may_return else f"renamed{next(self._numbers)}"
                self._edit_config(f'name = "{target.former_name}"', f'name = "{target.name}"')
            case "delete":
                shutil.rmtree(application.directory)
            case "paste":
                self._paste_key(application)
            case _:
                (application.directory / change).touch()
        if change in ("broken", "flaky") and self._random.random() < 0.7:
            if self._random.random() < 0.5:
                self._leak(application)
            else:
                self._machine.rotator("rotate", target.name)
        elif change == "stale":
            self._machine.rotator("rotate", target.name)

    def _complete_change(self, application: Application) -> None:
        change = application.change
        target = application.target
        self._machine.note(f"{application}: completing {change}")
        application.change = ""
        match change:
            case "move":
                self._follow(target, self._read_advice(target, "add"), application.env_file)
            case "paste" if self._has_served_key(application):
                # The pasted key has leaked, and a delivery has already replaced it.
                self._checker.require_solved(target)
            case "paste":
                if not self._machine.works(read_active_key(application.env_file)):
                    self._paste_key(application)
                self._follow(target, self._read_advice(target, "add"))
            case "rename":
                advice = self._read_advice(target, "deliver")
                self._edit_config(f'["{target.former_name}"]', f'["{target.name}"]')
                former_name = target.former_name
                target.former_name = ""
                self._follow(target, advice)
                if self._random.random() < 0.6 and former_name not in self._held_names:
                    self._reuse_name(former_name, target)
            case "delete":
                self._remove(application)
            case "stale":
                (application.directory / change).unlink()
                shutil.copy(application.env_file, application.directory / "loaded")
            case _:
                (application.directory / change).unlink()
                # Either rotator retries within the hour, or it must say what to do.
                self._machine.clock.advance(timedelta(hours=1.1))
                self._machine.rotator("run", "--once")
                for other in self.applications:
                    if other.target is not target:  # the run may have made its daily retry
                        self._checker.check_restarts(other)
                if self._is_failing(target):
                    self._follow(target, self._read_advice(target, "deliver"))
        self._allow_restarts(target)

    def _reuse_name(self, name: str, renamed: Target) -> None:
        """Replace another application with a new one that takes a renamed target's former name."""
        for application in self.applications:
            target = application.target
            is_busy = application.change or target.hold_ends or target is renamed
            if target.setup is not Setup.SHARED and not is_busy:
                self._machine.note(f"{application}: replaced by a new {name}")
                self._reused_names.add(name)
                self.applications.remove(application)
                self._run("remove", target.name, "--yes", "--revoke")
                self.install(target.setup, application.traffic, name)
                return

    def _has_served_key(self, application: Application) -> bool:
        served = self._machine.list_served_keys()[application.target.secret]
        return read_active_key(application.env_file) == application.loaded_key == served

    def _is_failing(self, target: Target) -> bool:
        """Deleting an old key clears `failure`, but the advice to deliver stays."""
        rows = self._machine.status()[1]["targets"]
        has_failure = any(row["failure"] for row in rows if row["name"] == target.name)
        output = " ".join(self._machine.rotator("status", target.name).output.split())
        return has_failure or "`rotator deliver" in output

    def _read_advice(self, target: Target, command: str) -> list[str]:
        """Return the arguments with which `status` advises the command that fits the situation."""
        output = " ".join(self._machine.rotator("status", target.name).output.split())
        if advice := re.search(rf"`rotator ({command}\b[^`]*)`", output):
            return shlex.split(advice[1])
        self._checker.report_missing_advice(command, output)
        return []

    def _follow(self, target: Target, advice: list[str], *arguments: object) -> None:
        if advice:
            self._run(*advice, *arguments)
            self._checker.require_solved(target)

    def _run(self, command: str, *arguments: object) -> None:
        """Run a command that must succeed."""
        result = self._machine.rotator(command, *arguments)
        self._checker.require_success(command, result)
        if command == "remove":
            self._checker.follow_removal(result.output)

    def _leak(self, application: Application) -> None:
        if self._machine.works(key := application.loaded_key):
            self._machine.note(f"{application}: leak")
            self._machine.rotator("leaked", "--yes", given=key)
            self._checker.require_revoked(key)
            application.target.revoked_at = self._machine.clock()
            self._allow_restarts(application.target)

    def _paste_key(self, application: Application, key: str | None = None) -> None:
        """Comment out the application's key, paste a new or given one, and restart."""
        text = re.sub("(?m)^OPENROUTER", "# OPENROUTER", application.env_file.read_text())
        key = key or self._machine.create_key()
        application.env_file.write_text(f"{text}OPENROUTER_API_KEY={key}\n")
        shutil.copy(application.env_file, application.directory / "loaded")

    def _remove(self, application: Application) -> None:
        """Remove a deleted application as advised, by its name, or by deleting its tables."""
        target = application.target
        self.applications.remove(application)
        method = self._random.choice(("advice", "advice", "revoke", "edit"))
        if target.setup is Setup.SHARED or (method == "advice" and target.setup is Setup.LIMITED):
            self._follow(target, self._read_advice(target, "remove"), "--yes")
            self._checker.follow_deleted(application)
        elif method == "edit" and not target.hold_ends:
            tables = re.split(r"(?m)^(?=\[)", self._machine.config.read_text())
            self._machine.config.write_text(
                "".join(t for t in tables if f'"{target.name}"' not in t)
            )
        else:
            self._run("remove", target.name, "--yes", *(["--revoke"] if method == "revoke" else []))
        self.install(target.setup, application.traffic)

    def _edit_config(self, old: str, new: str) -> None:
        text = self._machine.config.read_text()
        assert old in text, (old, text)
        self._machine.config.write_text(text.replace(old, new))
