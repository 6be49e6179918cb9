"""What several commands share: targets by name, threads, and Ctrl-C."""

from __future__ import annotations

import os
import pwd
import re
import shlex
import signal
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any, TypeVar

import click
from click.shell_completion import CompletionItem

from rotator.cli import exit_codes
from rotator.cli.app import DEFAULT_CONFIG, Session
from rotator.cli.common.daemon_stdout import daemon_output
from rotator.cli.output import leave_standard_output, warn
from rotator.config import Config, load
from rotator.core.customers.group import Group, on_one_list
from rotator.core.customers.settings import NAMES, SETTINGS
from rotator.core.formatting import closest
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.errors import AuditUnavailable, ConfigurationError, ServiceError
from rotator.wiring import READ_ONLY, Services, connect

A = TypeVar("A")
T = TypeVar("T")

_SOON = timedelta(seconds=2)
_FEW = 10
"""At most this many names of targets fit into a message."""

_OPTIONS = {
    "limit": " --limit USD",
    "limit_reset": " --limit USD/month",
    "policy": " --policy NAME",
}
"""Of `member add`, by what they set in a group without plans."""

pass_session = click.make_pass_decorator(Session)


class Interrupt:
    """Set by the first SIGINT or SIGTERM. The current step is finished, and nothing new begins."""

    def __init__(self) -> None:
        self.asked = False

    def __call__(self) -> bool:
        return self.asked

    @contextmanager
    def listening(self) -> Iterator[Interrupt]:
        """Catch the signals inside the block. The second one ends the process."""

        def heard(number: int, frame: FrameType | None) -> None:
            del frame
            if self.asked:
                os._exit(exit_codes.FAILURE)
            self.asked = True
            name = signal.Signals(number).name
            told = f"rotator: {name}: finishing the current step; press Ctrl-C again to quit now\n"
            os.write(2, told.encode())  # Python's own stream may be busy

        old = {number: signal.signal(number, heard) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield self
        finally:
            for number, handler in old.items():
                signal.signal(number, handler)


@contextmanager
def services_for(
    config: Config,
    mode: str,
    stopping: Callable[[], bool] = lambda: False,
    *,
    emergency: bool = False,
) -> Iterator[Services]:
    """Open what a command needs, and close it in the end. If it was recorded that it began, so is that.

    Args:
        mode: the command's name.
        stopping: tells if the process was asked to stop.
        emergency: whether it stops keys, which waits neither for Vault nor for the audit file.

    Raises:
        ConfigurationError, AuditUnavailable: as `rotator.wiring.connect`.
    """
    meta, output = click.get_current_context().meta, None

    def save_lines(error: AuditUnavailable) -> None:
        meta[exit_codes.LINES_TO_SAVE] = True
        lines = "Save the lines that follow: they are the audit trail now"
        warn(f"an emergency does not wait for the audit file. {lines} ({error})")

    if config.audit.path is None and mode not in READ_ONLY:
        if mode != "run" and (output := daemon_output(config.source)) is None:
            warn(
                "audit events are on this command's own standard output: found no `rotator run` "
                "with the same user and configuration that writes to a pipe or a terminal"
            )
        leave_standard_output(output is None)
    with (
        output or nullcontext(),
        closing(
            connect(
                impatient(config) if emergency else config,
                mode=mode,
                stopping=stopping,
                output=output,
                emergency=save_lines if emergency else None,
            )
        ) as services,
    ):
        try:
            yield services
        except (click.ClickException, click.exceptions.Exit, click.Abort):
            _say_goodbye(services)
            raise
        _say_goodbye(services)


def _say_goodbye(services: Services) -> None:
    """Record the end of a command that ends in good order. What it did is in the trail already."""
    try:
        for context in tuple(services.begun):
            services.say_goodbye(context)
    except AuditUnavailable as error:
        warn(f"only the end of this command could not be recorded (run `rotator check`): {error}")


def impatient(config: Config) -> Config:
    """Return the configuration for a command that does without a Vault that does not answer soon."""
    timeout = min(config.vault.timeout, _SOON)
    return replace(config, vault=config.vault.model_copy(update={"timeout": timeout}))


def context_in_emergency(services: Services) -> tuple[Context, bool]:
    """Return the ports, and whether Vault answers. An emergency does not wait for it."""
    try:
        return replace(services.context(), reads_newer=True), True
    except ServiceError as error:
        if error.service != "vault":
            raise
        warn(f"continuing without Vault: {error}")
        return services.context(asks=False), False


def agrees(question: str, *, yes: bool = False) -> bool:
    """Ask a person who has not said `yes` already. Without a terminal, the answer is no."""
    return yes or (os.isatty(0) and click.confirm(question, err=True))


def ask(question: str, *, yes: bool) -> None:
    """End the command if a person says no. A script means what it says."""
    if os.isatty(0) and not agrees(question, yes=yes):
        raise click.Abort


def say_where(config: Config) -> None:
    """Say where a command acts that changes much, before it does."""
    warn(
        f"acting on instance {config.instance}, with {config.vault.state} at {config.vault.address}"
    )


def in_threads(threads: int, work: Callable[[A], T], each: Iterable[A]) -> list[T]:
    """Run a function on several things in threads, and return the results in the same order."""
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(work, each))


def refuse_unknown(config: Config, names: Iterable[str]) -> None:
    """Refuse names that the configuration lacks, before anything is connected.

    If a customer's group exists, only Vault can tell if the customer does.
    """
    groups = tuple(f"{group.name}/" for group in config.groups)
    named_targets(config, config.targets, [name for name in names if not name.startswith(groups)])


def without_key(services: Services) -> dict[str, str]:
    """Return by target why customers have none: nothing of their settings could be accepted yet."""
    return {
        f"{each.group.name}/{name}": (
            f"{each.group.name}/{name} gets no key, because its settings in {each.path} have a mistake: "
            f"{mistake}. Correct it there{_or_add(each.group, name, mistake)}"
        )
        for each in services.groups.members()
        for name, mistake in each.followed.mistakes.items()
        if name not in each.followed.roster.members
    }


def _or_add(group: Group, name: str, mistake: str) -> str:
    """Return the command that replaces the setting with the mistake, if there is one."""
    about = re.search(rf'(?:^|")({"|".join(NAMES)})\b', mistake)
    options = dict.fromkeys(SETTINGS, " --plan NAME") if group.plans else _OPTIONS
    option = {"state": "", **options}.get(about[1]) if about else None
    return (
        f", or type `rotator member add {shlex.quote(name)}{option}`" if option is not None else ""
    )


def not_served(services: Services) -> dict[str, str]:
    """Return by name why customers have no key there: for a mistake, or since they have it elsewhere."""
    return without_key(services) | {
        name: f"the customer's key is served as {other}: name that"
        for name, other in services.groups.elsewhere().items()
    }


def named_targets(
    config: Config,
    targets: Iterable[Target],
    names: Iterable[str],
    mistakes: Mapping[str, str] | None = None,
) -> tuple[Target, ...]:
    """Return the targets with these names.

    Args:
        targets: all that there are.
        names: what a person typed.
        mistakes: what `not_served` returns, if Vault was asked.

    Raises:
        click.UsageError: there is no such target.
    """
    known = {target.name: target for target in targets}
    found: dict[str, Target] = {}
    for name in names:
        if mistakes and name in mistakes:
            raise click.UsageError(mistakes[name])
        if name not in known:
            hint = similar = closest(name, known)
            if not similar and known:
                few = ", ".join(known) if len(known) <= _FEW else ""
                hint = f"it has {few}" if few else f"`rotator status` lists all {len(known)}"
            if config.groups and not similar and "/" not in name:
                group = config.groups[0].name
                hint = f"a customer is called {group}/{name}; `rotator member list` lists them"
            if any(each.name == name for each in config.groups):
                hint = f"it is a group: `rotator member list --group {name}` lists its customers"
            if config.ignored:
                hint = "it may be one that was left out: correct the mistakes above"
            told = f"{config.source} has no target {name!r}; {hint}"
            raise click.UsageError(told.rstrip("; "))
        found[name] = known[name]
    return tuple(found.values())


def chosen_group(config: Config, name: str | None) -> Group:
    groups = {group.name: group for group in config.groups}
    if not groups:
        raise click.UsageError(f"{config.source} has no [[group]]: see docs/customers.md")
    first = [group.name for group in groups.values() if group.leads]
    if name is None and len(first) > 1:
        raise click.UsageError(f"name one with --group: {', '.join(first)}")
    if name is not None and name not in groups:
        raise click.UsageError(f"there is no group {name!r}: there is {', '.join(groups)}")
    return groups[name or first[0]]


def chosen_list(
    config: Config, name: str | None, customers: Iterable[str] = ()
) -> tuple[Group, ...]:
    """Return the groups whose customers a command changes, first the one whose settings they have.

    The customers' names may say it, as in ``team/ann``.
    """
    said = {
        on_one_list(config.groups, group)[0].name
        for group in config.groups
        if any(each.startswith(f"{group.name}/") for each in customers)
    }
    if name is None and len(said) == 1:
        (name,) = said
    found = on_one_list(config.groups, group := chosen_group(config, name))
    if not group.leads:
        told = f"{group.name} follows the customers of {found[0].name}, so this changes both"
        raise click.UsageError(f"{told}: leave out --group, or name {found[0].name}")
    return found


def operator() -> str:
    """Return who gives the command, as ``account@host``.

    This goes into the audit trail, so it does not come from ``LOGNAME``, which anybody can set.
    """
    try:
        account = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # the user has no name, as in many containers
        account = f"uid-{os.getuid()}"
    return f"{account}@{socket.gethostname()}"


def complete_target(
    ctx: click.Context, parameter: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    del parameter
    path: Any = ctx.find_root().params.get("path") or DEFAULT_CONFIG
    try:
        config = load(Path(path))
    except ConfigurationError:
        return []
    taken = ctx.params.get("names") or ()
    return [
        CompletionItem(target.name, help=str(target.secret))
        for target in config.targets
        if target.name.startswith(incomplete) and target.name not in taken
    ]
