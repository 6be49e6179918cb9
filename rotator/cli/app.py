"""The root command: the shared options, and how errors become exit codes."""

from __future__ import annotations

import errno
import gc
import importlib
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import click
from click.shell_completion import CompletionItem

from rotator import __version__
from rotator.cli import exit_codes
from rotator.cli.compat import MOVED_COMMANDS
from rotator.cli.output import escape_controls, reserve_stdout_for_audit, warn
from rotator.errors import (
    AuditUnavailableError,
    ConfigurationError,
    InvariantViolationError,
    OperatorActionRequiredError,
    RotatorError,
    TransientError,
    UnauthorizedError,
)
from rotator.redaction import redact

if TYPE_CHECKING:
    from rotator.config import Config

DEFAULT_CONFIG_PATH = "/etc/rotator/config.toml"

COMMAND_SECTIONS = {
    "Set up and run": {
        "init": ("init.command", "Find your keys in Vault, and write a first configuration."),
        "check": ("check", "Check the set-up, and that applications have keys."),
        "selftest": ("selftest", "Test that OpenRouter behaves as rotator assumes."),
        "vault-policy": (
            "vault_policy",
            "Print the least Vault policy for the configuration.",
        ),
        "run": ("run", "Run the daemon, or one pass with --once."),
        "notify": ("notify", "Test the messages to people."),
        "uninstall": ("uninstall", "Remove rotator, but no key that is in use."),
    },
    "Look (changes nothing)": {
        "status": ("status", "Show each target: its key, the next rotation, problems."),
        "plan": ("plan", "Show what happens next, and why."),
        "history": ("history", "Tell what happened, in sentences."),
        "spend": ("spend", "Show what each target spent: now, last week, or in a month."),
        "keys": ("keys", "Show every key of the account, and its use."),
        "audit": ("audit", "Verify the files of an audit trail."),
    },
    "Act on keys": {
        "leaked": ("leaked.command", "Identify leaked keys, replace them and disable them."),
        "rotate": ("rotate", "Replace keys now; return when the new key is served."),
        "rollback": ("rollback", "Serve the previous key again."),
        "retire": ("retire", "Disable old keys now, used or not."),
        "adopt": ("adopt", "Take over a key that rotator did not make."),
        "hold": ("hold", "Pause a target until you release it."),
        "release": ("release", "End a hold, and retry what failed."),
    },
    "Customers": {
        "member": ("member.command", "Add, change, suspend and end customers."),
    },
    "For the shell": {
        "completion": ("completion", "Print tab completion for bash, zsh or fish."),
    },
}
"""Every command as the help shows it, with its module and what the help says of it."""

COMMANDS = {name: each for group in COMMAND_SECTIONS.values() for name, each in group.items()}

_ROOT_OPTIONS = frozenset({"--config", "--log-level"})


@dataclass(frozen=True, slots=True)
class CliSession:
    """The shared options."""

    config_path: Path
    log_level: str | None

    def load_config(self, *, log_level: str | None = "critical", lenient: bool = False) -> Config:
        """Read the configuration and set up the logs.

        Args:
            log_level: the level, or None for the configured one. A short command prints what matters.
            lenient: only warn of mistakes that the command can do without: an emergency must not
                wait until somebody has corrected another target.

        Raises:
            ConfigurationError: it cannot be used.
        """
        config = self.read_config_file(lenient=lenient)
        for mistake in config.ignored:
            warn(f"left out: {mistake}")
        self.set_up_logging(config, log_level)
        return config

    def read_config_file(self, *, lenient: bool = False) -> Config:
        from rotator.config import load

        try:
            return load(self.config_path, forgiving=lenient)
        except ConfigurationError as error:
            if len(error.problems) > 1 or os.access(self.config_path, os.R_OK):
                raise
            hint = "name the file with --config FILE, or in ROTATOR_CONFIG; `rotator init` writes a first one"
            raise ConfigurationError((*error.problems, hint)) from None

    def set_up_logging(self, config: Config, log_level: str | None = None) -> None:
        from rotator.adapters.logs import configure_logging

        configure_logging(self.log_level or log_level or config.log.level, config.log.format)

    def set_up_standalone_logs(self) -> None:
        """Configure logging for a command that runs without a configuration."""
        from rotator.adapters.logs import configure_logging

        configure_logging(self.log_level or "critical", "auto")


def normalize_args(args: Sequence[str]) -> list[str]:
    """Accept what people know from kubectl and gh: `--config` after the command, and `-o json`."""
    left, first, others = list(args), list[str](), list[str]()
    while left:
        word = left.pop(0)
        if word == "--":
            return [*first, *others, word, *left]
        if word.partition("=")[0] in _ROOT_OPTIONS:
            first.append(word)
            if "=" not in word:
                if not left:
                    return [word]  # click says that its value is missing
                first.append(left.pop(0))
        elif word in {"-o", "--output"} and left[:1] == ["json"]:
            left[0] = "--json"
        else:
            others.append("--json" if word in {"-ojson", "-o=json", "--output=json"} else word)
    return first + others


class LazyCommandGroup(click.Group):
    """The commands. Each is imported only when it is called: help and completion need none."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if os.environ.get("ROTATOR_CONFIG") == "":
            ctx.fail("ROTATOR_CONFIG is empty: name a file, or unset it")
        with _sanitize_click_errors():
            return super().parse_args(ctx, normalize_args(args))

    def list_commands(self, ctx: click.Context) -> list[str]:
        del ctx
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        del ctx
        if cmd_name not in COMMANDS:
            return None
        module = _import_without_gc(f"rotator.cli.commands.{COMMANDS[cmd_name][0]}")
        command: click.Command = getattr(module, cmd_name.replace("-", "_"))
        _reject_empty_arguments(command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        del ctx
        widest = max(map(len, COMMANDS))
        for title, commands in COMMAND_SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(name.ljust(widest), told) for name, (_, told) in commands.items()]
                )

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Do what click does, but import no command."""
        options = click.Command.shell_complete(self, ctx, incomplete)
        names = (name for name in COMMANDS if name.startswith(incomplete))
        return [CompletionItem(name, help=COMMANDS[name][1]) for name in names] + options

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Do what click does, but suggest the closest name for an unknown command."""
        name = args[0]
        if name in MOVED_COMMANDS and not ctx.resilient_parsing:
            ctx.fail(
                f"`rotator {name}` has moved: type `{MOVED_COMMANDS[name]}` in rotator's source tree"
            )
        if name not in COMMANDS and not name.startswith("-") and not ctx.resilient_parsing:
            from rotator.core.formatting import format_suggestion

            member = self.get_command(ctx, "member")
            if isinstance(member, click.Group) and name in member.commands:
                ctx.fail(f"there is no command {name!r}; did you mean `rotator member {name}`?")
            ctx.fail(
                f"there is no command {name!r}; {format_suggestion(name, COMMANDS)}".rstrip("; ")
            )
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and turn our own errors into one line and an exit code."""
        try:
            # Without the first, click would exit with 1 if nobody reads.
            with _handle_stdout_errors(), _sanitize_click_errors():
                code = super().invoke(ctx)
            ctx.exit(code or exit_codes.DONE)
        except RotatorError as error:
            ctx.exit(report_error(error))
        except click.exceptions.Exit as ended:
            done = ended.exit_code == exit_codes.DONE
            ctx.exit(
                exit_codes.ATTENTION
                if done and exit_codes.AUDIT_FALLBACK_META_KEY in ctx.meta
                else ended.exit_code
            )


def _import_without_gc(name: str) -> ModuleType:
    """Import a module, and keep the garbage collector from looking through what it brings.

    All that stays until the process ends. To look at it took a sixth of a short command's time.
    """
    if name not in sys.modules:
        gc.disable()
        try:
            importlib.import_module(name)
            gc.freeze()
        finally:
            gc.enable()
    return sys.modules[name]


@contextmanager
def _sanitize_click_errors() -> Iterator[None]:
    """Print what somebody typed without secrets, and without what moves a terminal's cursor."""
    try:
        yield
    except click.ClickException as error:
        told = "\n".join(map(escape_controls, redact(error.message).split("\n")))
        is_usage = type(error).show is click.UsageError.show  # not the help for a missing command
        if is_usage and (ctx := getattr(error, "ctx", None)) is not None:
            told += f"\nTry '{ctx.command_path} --help' for help."
            error.ctx = None  # type: ignore[attr-defined] # else the cause would not come first
        error.message = told  # type: ignore[misc] # click has no other way
        raise


def _reject_empty_arguments(command: click.Command) -> None:
    """Refuse empty arguments: they come from variables that a script did not set."""
    for parameter in command.params:
        if isinstance(parameter, click.Argument) and parameter.callback is None:
            parameter.callback = _validate_not_empty
    if isinstance(command, click.Group):
        for each in command.commands.values():
            _reject_empty_arguments(each)


def _validate_not_empty(ctx: click.Context, parameter: click.Parameter, value: Any) -> Any:
    del ctx
    if value == "" or (isinstance(value, tuple) and "" in value):
        told = "is empty: is a variable of your script not set?"
        raise click.BadParameter(told, param_hint=parameter.human_readable_name)
    return value


def report_error(error: RotatorError) -> int:
    """Print an error, and return its exit code."""
    if isinstance(error, ConfigurationError):
        for problem in error.problems:
            warn(problem)
        return exit_codes.USAGE
    if isinstance(error, InvariantViolationError):
        warn(f"this is a defect of rotator, please report it; nothing was changed: {error}")
        return exit_codes.FAILURE
    if isinstance(error, AuditUnavailableError):
        warn(f"cannot write the audit trail, so nothing was changed: {error} (run `rotator check`)")
        return exit_codes.FAILURE
    if isinstance(error, OperatorActionRequiredError):
        warn(f"nothing was changed: {error}")
        return exit_codes.ATTENTION
    told, code = str(error), exit_codes.FAILURE
    if isinstance(error, UnauthorizedError):
        told += "" if error.advice else "; see `rotator check`"
        code = exit_codes.ATTENTION if error.service == "openrouter" else code
    elif isinstance(error, TransientError) and not error.advice:
        told += "; try again later"
    warn(told)
    return code


@click.group(
    cls=LazyCommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, prog_name="rotator")
@click.option(
    "--config",
    "path",
    type=click.Path(path_type=Path, readable=False),  # `load` says more
    envvar="ROTATOR_CONFIG",
    default=DEFAULT_CONFIG_PATH,
    show_default=True,
    show_envvar=True,
    help="The configuration file.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    help="Log this much to standard error, instead of what the configuration says.",
)
@click.pass_context
def cli(ctx: click.Context, path: Path, log_level: str | None) -> None:
    """Replace OpenRouter API keys on a schedule, and always serve a working one from Vault.

    \b
    Examples:
      rotator check                      is everything set up?
      rotator plan                       what happens next, and why
      rotator run                        the daemon, in the foreground
      rotator rotate billing-api         replace one key now

    \b
    Exit codes: 0 done, or nothing to do; 1 something failed; 2 wrong command
    line or configuration; 3 something needs attention (`rotator status` says why).
    `rotator COMMAND --help` explains a command.
    """
    reserve_stdout_for_audit(False)
    ctx.obj = CliSession(path, log_level)


_WRITE_FAILURE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})


@contextmanager
def _handle_stdout_errors() -> Iterator[None]:
    """End quietly if nobody reads our output any more, and with a message if it cannot be written."""
    try:
        yield
        sys.stdout.flush()
    except OSError as error:
        if not isinstance(error, BrokenPipeError):
            if error.errno not in _WRITE_FAILURE_ERRNOS or error.filename is not None:
                raise
            warn(f"cannot write the output: {error.strerror}")
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(exit_codes.NO_READER if isinstance(error, BrokenPipeError) else exit_codes.FAILURE)


def _open_standard_streams() -> None:
    """Open ``/dev/null`` for each closed standard stream.

    Otherwise the next file that is opened would take its place.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # this is the lowest free number
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115, PTH123 - for the process's life


def run_cli() -> None:
    _open_standard_streams()
    with _handle_stdout_errors():
        cli(prog_name="rotator")
