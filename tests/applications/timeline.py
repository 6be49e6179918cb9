"""Applications with different habits after a rotation, and the dates that rotator announces."""

import json
import re
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

from rotator.sandbox.openrouter import ApiError, key_hash
from tests.applications.drill import RunsWithVault

SECOND = timedelta(seconds=1)
MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)

_TIME = r"(?:\w+day, )?(\d{4}-\d\d-\d\d)(?:, |T)(\d\d:\d\d)(?: UTC|:\d\dZ)"
_FORECAST = re.compile(
    rf"will not be disabled before (?:{_TIME}(?: \(`grace`\))?)?(?:, and not before )?"
    r"(the new key has made a paid request)?"
)


@dataclass(frozen=True)
class Announcement:
    """A date before which an old key is not disabled, and whether it also awaits a paid request."""

    view: str
    at: datetime | None
    awaits_switch: bool


def parse_announcements(view, text):
    for day, time, condition in _FORECAST.findall(" ".join(text.split())):
        at = datetime.fromisoformat(f"{day}T{time}").replace(tzinfo=UTC) if day else None
        yield Announcement(view, at, bool(condition))


class Timeline(RunsWithVault):
    """Each target has a policy of its own. Days count from `origin`, normally the rotation.

    Attributes:
        habits: by target, a function from a day to "old", "new" or None, for the key that the
            application uses shortly before that day's runs.
        days: by event and target, the day on which the event was first seen.
    """

    def begin(self, policies, habits, *, key="", age=2 * HOUR):
        """Adopt keys of this age that have spent. `key` is a line of each target's settings."""
        self.policies = policies
        self.habits = habits
        self.key_setting = key
        self.announcements = defaultdict(set)
        self.days = defaultdict(dict)
        self._disabled_at = {}
        self._switched_at = {}
        self._aged_keys = [RunsWithVault.create_key(self) for _ in policies]
        self.origin = self.time.now()
        self.wait((age - 2 * HOUR).total_seconds())
        self.start(*policies)
        self.old = {name: self.loaded_key(name) for name in policies}
        self.wait(2 * HOUR.total_seconds())

    def create_key(self):
        return self._aged_keys.pop()

    def _add(self, name):
        super()._add(name)
        self._configure(f'policy = "{name}"\n{self.key_setting}')
        self._configure(f"[policy.{name}]\n{self.policies[name]}")

    def _count_outage(self, seconds):
        pass  # `days["rejected"]` has the outages of applications that keep an old key.

    def replace_adopted_keys(self):
        """Make the old keys ones that rotator has created."""
        self.run("rotate", "--all", "--yes")
        self.origin = self.time.now()
        for name in self.names:
            self.run("retire", name)
        self.send_requests()
        self.old = {name: self.loaded_key(name) for name in self.names}
        self.wait(2 * HOUR.total_seconds())

    def rotate(self):
        self.origin = self.time.now()
        for name in self.names:
            with patch("click.testing._NamedTextIOWrapper.isatty", lambda _: True, create=True):
                self._listen("rotate", name, self.machine.rotator("rotate", name).output)
        self.run_at(11 * MINUTE)
        self.read_views()

    def live(self, days, runs=(-5 * MINUTE, 10 * MINUTE, 2 * HOUR)):
        """Run rotator at these times of each day. An early run shows that nothing happens early."""
        for day in days:
            self._wait_until(day * DAY - 10 * MINUTE)
            self.use_keys(day)
            for offset in runs:
                # Without the drift, a quarantine would end at the very second of a later day's run.
                self.run_at(day * (DAY + 2 * SECOND) + offset, day)
            if day % 3 == 2:  # Reading the views takes longer than a run.
                self.read_views()

    def use_keys(self, day):
        for name, habit in self.habits.items():
            if habit(day) == "new":
                self.account.complete(f"Bearer {self.loaded_key(name)}", {})
                if self.loaded_key(name) != self.old[name]:
                    self._switched_at.setdefault(name, self.time.now())
            elif habit(day) == "old":
                with suppress(ApiError):
                    self.account.complete(f"Bearer {self.old[name]}", {})
                if not self.machine.works(self.old[name]):
                    self.days["rejected"].setdefault(name, day)

    def _wait_until(self, offset):
        self.wait(max(0, (self.origin + offset - self.time.now()).total_seconds()))

    def run_at(self, offset, day=0):
        self._wait_until(offset)
        seen = len(self.notifications)
        log = self.machine.rotator("--log-level", "info", "run", "--once").stderr
        events = [json.loads(line) for line in log.splitlines() if line.startswith("{")]
        keys = {key["hash"]: key for key in self.account.all_keys()}
        notified = "\n".join(self.notifications[seen:]).splitlines()
        for name, old in self.old.items():
            for event in events:
                if event.get("key_hash") == key_hash(old):
                    self._listen("log", name, event["event"])
                    self.days[event.get("reason")].setdefault(name, day)
            if any(re.search(rf"\b{name}\b", line) for line in notified):
                self.days["notified"].setdefault(name, day)
            if self.loaded_key(name) != old:
                self.days["replaced"].setdefault(name, day)
            if keys[key_hash(old)]["disabled"]:
                self.days["disabled"].setdefault(name, day)
                self._disabled_at.setdefault(name, self.time.now())
            if keys[key_hash(old)]["deleted"]:
                self.days["deleted"].setdefault(name, day)

    def read_views(self):
        for name in self.names:
            if name not in self._disabled_at and self.loaded_key(name) != self.old[name]:
                for view in ("status", "plan"):
                    self._listen(view, name, self.machine.rotator(view, name).stdout)

    def _listen(self, view, name, text):
        # After a second rotation, a sentence can be about a newer key than `old`.
        own = key_hash(self.old[name])[:12]
        for sentence in re.split(r"(?=The old key )", " ".join(text.split())):
            if not re.match(rf"The old key (?!{own})[0-9a-f]{{12}}", sentence):
                self.announcements[name].update(parse_announcements(view, sentence))

    def list_announced_days(self, name, view):
        announced = (said.at for said in self.announcements[name] if said.view == view and said.at)
        return sorted({round((at - self.origin) / DAY) for at in announced})

    def list_views_with_condition(self, name):
        return {said.view for said in self.announcements[name] if said.awaits_switch}

    def list_broken_announcements(self):
        return [
            (name, said, disabled_at)
            for name, disabled_at in self._disabled_at.items()
            for said in self.announcements[name]
            if (said.at and disabled_at < said.at)
            or (said.awaits_switch and name not in self._switched_at)
        ]
