"""``leaked``: identify leaked keys, replace them and disable them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.commands.leaked.candidates import (
    MaskedKey,
    find_candidates,
)
from rotator.cli.commands.leaked.input_reader import discard_late_input, read_input
from rotator.cli.commands.leaked.lookup import Reach
from rotator.cli.commands.leaked.propagation import await_propagation
from rotator.cli.commands.leaked.report import (
    KeyResult,
    KeyVerdict,
    Result,
    Unresolved,
    json_document,
    print_after_wait,
    print_ending,
    print_summary,
)
from rotator.cli.commands.leaked.workflow import LeakWorkflow
from rotator.cli.common.options import json_option
from rotator.cli.common.session import (
    Interrupt,
    pass_session,
    say_where,
    services_for,
    terminal_caller,
)
from rotator.cli.common.standalone import (
    base_url_option,
    has_configuration,
    key_file_option,
    key_source,
    only_openrouter,
)
from rotator.cli.output import document, leave_standard_output, safe, say, short, warn
from rotator.config import Config, References, SecretSource
from rotator.core.keys.leak_response import (
    UNHEARD,
    Leak,
    whose,
)
from rotator.core.keys.model import IssuedKey
from rotator.errors import ConfigurationError, ServiceError
from rotator.services.connection import context_in_emergency
from rotator.wiring.standalone import bare_context

_LATE_INPUT = "more text arrived after the paste had ended, and was not searched for keys: save the text, and run `rotator leaked < FILE`"

_ANSWERS = {"y": True, "yes": True, "n": False, "no": False}


@click.command(context_settings={"allow_extra_args": True})
@click.option("--yes", is_flag=True, help="Do not ask before a key is stopped.")
@click.option(
    "--include-hashes",
    is_flag=True,
    help="Also stop keys of which the input has only the SHA-256, beside other keys.",
)
@key_file_option
@base_url_option(help="Where OpenRouter is, without a configuration.")
@json_option
@pass_session
@click.pass_context
def leaked(
    ctx: click.Context,
    session: Session,
    *,
    yes: bool,
    include_hashes: bool,
    key_file: Path | None,
    base_url: str,
    as_json: bool,
) -> int:
    """Identify leaked keys, replace them and disable them.

    Paste any text at the prompt, or pass it on standard input, such as a log, a scanner's report or
    a Kubernetes manifest. Keys are found in base64, UTF-16 and escaped text too. A masked key, as
    OpenRouter shows it, or a key's SHA-256 is enough. A key is never printed, and never accepted
    as an argument, which other users of the machine could see.

    Each target that serves the key gets a new key first, and only the leaked key is disabled. If no
    replacement can be published, for example without Vault, the leaked key is deleted. Without a
    configuration, a management key in OPENROUTER_MANAGEMENT_KEY or --key-file is enough.

    OpenRouter may accept a disabled key for some more seconds. After all keys are stopped, the
    command waits for that, for two minutes at most.

    Logs contain the hashes of healthy keys. So a hash beside a key needs its own confirmation or
    --include-hashes; --yes is not enough. In an input without any key, every hash counts as leaked.

    Exit code: 0 OpenRouter rejects every key that was found; 1 failed, the message says why; 2 the
    input has no key, or one that cannot be identified; 3 something needs attention.

    \b
    Examples:
      rotator leaked                     asks for the key
      rotator leaked --yes < report.json
    """
    if ctx.args:
        raise click.UsageError(
            "do not type the key as an argument: other users of this machine can see it, and your shell "
            "remembers it. Run `rotator leaked`, and paste the key when asked. For a file, run `rotator leaked < FILE`"
        )
    candidates, trail = find_candidates(read_input()), None
    if key_file is None and has_configuration(session):
        try:
            config = session.config(forgiving=True)
        except ConfigurationError as error:
            hint = "`rotator leaked --key-file FILE` needs no configuration, only a management key"
            raise ConfigurationError((*error.problems, hint)) from None
        opened, trail = _with_configuration(config), config.audit.path
    else:
        opened = _without_configuration(session, base_url, key_file)
    single = len(candidates.reported) == 1
    alone = single and not candidates.incidental
    headings = not alone or isinstance(candidates.reported[0], MaskedKey)
    console = _Console(yes, include_hashes, quiet=as_json, headings=headings)
    results: list[Result] = []
    with opened as reach:
        for result in LeakWorkflow(reach, candidates, console, trail).results():
            if alone and isinstance(result, Unresolved):
                if result.verdict is KeyVerdict.UNIDENTIFIED:
                    raise click.UsageError(result.detail)
                warn(f"nothing was changed: {result.detail}")
                return result.code
            console.conclude(result, results[-1] if results else None)
            results.append(result)
        waited = await_propagation(reach, results, console)
    for before, after in zip(results, waited, strict=True):
        if (
            before.verdict is KeyVerdict.PROPAGATING
            and isinstance(after, KeyResult)
            and not as_json
        ):
            print_after_wait(after)
    results = waited
    if as_json:
        document(json_document(results, single=single))
    elif len(results) > 1:
        print_summary(results)
    if any(isinstance(result, KeyResult) and result.leak.unheard for result in results):
        warn(UNHEARD)
    codes = [result.code for result in results]
    if discard_late_input() or console.missed_input:
        warn(_LATE_INPUT)
        codes.append(exit_codes.ATTENTION)
    return exit_codes.worst(*codes)


@dataclass(slots=True)
class _Console:
    """The questions and messages of the command. Without a terminal, every answer is no."""

    yes: bool
    include_hashes: bool
    quiet: bool
    headings: bool
    missed_input: bool = False

    def introduce(self, shown: str, key: IssuedKey, leak: Leak) -> None:
        if self.quiet and not os.isatty(0):
            return
        write = warn if self.quiet else say  # with --json, a question still needs its subject
        if self.headings:
            names = (shown, short(key.hash), key.name or "without a name")
            write(f"Key {', '.join(dict.fromkeys(names))}:")
        write(whose(leak))

    def confirm(self, question: str) -> bool:
        return self._ask(question, yes=self.yes)

    def confirm_hash(self) -> bool:
        question = "The input has only the hash of this key. Has the key leaked too?"
        return self._ask(question, yes=self.include_hashes)

    def _ask(self, question: str, *, yes: bool) -> bool:
        self.missed_input |= discard_late_input()  # the rest of a slow paste is no answer
        if yes or not os.isatty(0):
            return yes
        asked = f"{question} [y/N]"
        return bool(click.prompt(asked, "n", show_default=False, err=True, value_proc=self._answer))

    def _answer(self, text: str) -> bool:
        """Parse an answer. Any longer text is probably the rest of a paste, and may contain a key."""
        self.missed_input |= len(text.strip()) > len("maybe")
        if (answer := _ANSWERS.get(text.strip().lower())) is None:
            raise click.UsageError("answer y or n")
        return answer

    def confirm_by_name(self, target: str) -> bool:
        if not os.isatty(0):
            return False
        asked = f"To delete it here all the same, type the name of that target ({safe(target)})"
        return bool(click.prompt(asked, "", show_default=False, err=True) == target)

    def progress(self, message: str) -> None:
        warn(message)

    def conclude(self, result: Result, previous: Result | None) -> None:
        if isinstance(result, KeyResult):
            if not self.quiet:
                print_ending(result.leak, result.ending)
        elif result.verdict is KeyVerdict.UNIDENTIFIED:
            warn(f"{result.shown}: {result.detail}")
        elif result.verdict is KeyVerdict.NOT_CHECKED and not (
            isinstance(previous, Unresolved) and previous.detail == result.detail
        ):
            warn(f"{result.shown} was not checked: {result.detail}")


@contextmanager
def _with_configuration(config: Config) -> Iterator[Reach]:
    """Find out whether Vault answers. A leaked key does not wait for it."""
    interrupt = Interrupt()
    with services_for(config, "leaked", interrupt, emergency=True) as services:
        own = _own_key(services.references, config.openrouter.management_key)
        context, answers = context_in_emergency(services, terminal_caller())
        services.audit_start(context)
        context, targets = services.with_members(context, warn) if answers else (context, ())
        unread = () if answers else tuple(each.name for each in config.targets)
        say_where(config)  # what is wrong with Vault or the trail comes first
        yield Reach(context, own, interrupt, config.instance, targets, unread)


@contextmanager
def _without_configuration(
    session: Session, base_url: str, key_file: Path | None
) -> Iterator[Reach]:
    with only_openrouter(session, base_url, key_file) as issuer:
        leave_standard_output(True)
        yield Reach(
            bare_context(issuer),
            _own_key(References(os.environ), key_source(key_file)),
            Interrupt(),
        )


def _own_key(references: References, source: SecretSource) -> tuple[str, str]:
    """Return the hash of the management key, "" if it cannot be read now, and where it is."""
    try:
        return references.read(source, "the management key").sha256(), str(source)
    except (ConfigurationError, ServiceError):
        return "", str(source)
