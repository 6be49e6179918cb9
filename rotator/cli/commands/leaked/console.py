"""The prompts and progress messages of ``leaked``."""

import os
from collections.abc import Sequence

import click

from rotator.cli.commands.leaked.input_reader import discard_late_input
from rotator.cli.commands.leaked.report import print_stop_result
from rotator.cli.common.outcome_output import print_deliveries, warn_about_outages
from rotator.cli.common.session import interruptible_prompt
from rotator.cli.output import echo, escape_controls, print_failure, warn, wrap_prompt
from rotator.core.formatting import short_hash
from rotator.core.keys.leak_response import LeakAssessment, describe_leak
from rotator.core.model.outcome import Outcome
from rotator.services.common.errors import CancelledError
from rotator.services.leak_response.interaction import (
    ConfirmForcedStop,
    ConfirmHashLeaked,
    ConfirmOtherInstallation,
    ConfirmShortId,
    ConfirmStop,
    LeakConfirmation,
)
from rotator.services.leak_response.results import (
    CandidateResult,
    KeyResult,
    KeyVerdict,
    UnresolvedCandidate,
)
from rotator.structs import Mutable

_ANSWERS = {"y": True, "yes": True, "n": False, "no": False}


class LeakConsole(Mutable):
    """Asks the leak response's questions and prints its results.

    Without a terminal, every question that no option answers is declined.

    Attributes:
        headings: whether to name each key before its messages.
        only_candidate: whether the input has exactly one candidate.
        missed_input: set if text arrived that was probably the rest of a slow paste.
    """

    yes: bool
    include_hashes: bool
    as_json: bool
    headings: bool
    only_candidate: bool
    missed_input: bool = False
    _previous_result: CandidateResult | None = None

    def confirm(self, confirmation: LeakConfirmation) -> bool:
        """Return whether an option or the operator approves a step. Ctrl-C raises `CancelledError`.

        ``--yes`` answers neither the question about a bare hash, which ``--include-hashes``
        answers, nor those about a short id and about another installation's key.

        Ctrl-C only declines a forced stop, because a target may already have a new key by then,
        which the result has to report.
        """
        try:
            match confirmation:
                case ConfirmStop(strategy):
                    return self._ask(f"{strategy.description} Continue?", yes=self.yes)
                case ConfirmForcedStop(cause, deletes):
                    verb = "Delete" if deletes else "Disable"
                    return self._ask(f"{cause} {verb} the key anyway?", yes=self.yes)
                case ConfirmHashLeaked():
                    question = "The input has only the hash of this key. Has the key leaked too?"
                    return self._ask(question, yes=self.include_hashes)
                case ConfirmShortId():
                    return self._ask("Is this the key that has leaked?", yes=False)
                case ConfirmOtherInstallation(target):
                    return _ask_for_target_name(target)
        except click.Abort:
            click.echo(err=True)  # end the line of the prompt
            if isinstance(confirmation, ConfirmForcedStop):
                return False
            raise CancelledError from None

    def _ask(self, question: str, *, yes: bool) -> bool:
        """Return True if `yes` is set, or else ask the operator. Without a terminal, return False.

        First discards any pending terminal input, and notes that in `missed_input`.
        """
        self.missed_input |= (
            discard_late_input()
        )  # the rest of a slow paste must not count as an answer
        if yes or not os.isatty(0):
            return yes
        prompt = f"{wrap_prompt(question)} [y/N]"
        with interruptible_prompt():
            answer = click.prompt(
                prompt, "n", show_default=False, err=True, value_proc=self._parse_answer
            )
        return bool(answer)

    def _parse_answer(self, text: str) -> bool:
        """Return True for yes and False for no. Any other answer raises a usage error.

        Longer text also sets `missed_input`, because it is probably the rest of a paste, and may
        contain a key.
        """
        self.missed_input |= len(text.strip()) > len("maybe")
        if (answer := _ANSWERS.get(text.strip().lower())) is None:
            raise click.UsageError("answer y or n")
        return answer

    def print_owner(self, label: str, key_hash: str, leak: LeakAssessment) -> None:
        """Print who owns a leaked key, before the operator is asked whether to stop it."""
        if self.as_json and not os.isatty(0):
            return
        write = warn if self.as_json else echo  # with --json, a question still needs its subject
        if self.headings:
            names = (label, short_hash(key_hash), leak.name or "without a name")
            write(f"Key {', '.join(dict.fromkeys(names))}:")
        write(describe_leak(leak))

    def print_result(self, result: CandidateResult) -> None:
        """Print one candidate's result. Consecutive identical lookup errors are printed once."""
        previous, self._previous_result = self._previous_result, result
        if isinstance(result, KeyResult):
            if not self.as_json:
                print_stop_result(result)
        elif self.only_candidate:
            if result.verdict is not KeyVerdict.UNIDENTIFIED:  # the command raises a usage error
                print_failure(f"nothing was changed: {result.detail}")
        elif result.verdict is KeyVerdict.UNIDENTIFIED:
            print_failure(f"{result.label}: {result.detail}")
        elif result.verdict is KeyVerdict.NOT_CHECKED and not (
            isinstance(previous, UnresolvedCandidate) and previous.detail == result.detail
        ):
            print_failure(f"{result.label} was not checked: {result.detail}")

    def print_deliveries(self, outcomes: Sequence[Outcome]) -> None:
        """Print where the new keys were delivered. With --json, the document has the problems."""
        if self.as_json:
            warn_about_outages(outcomes)
        else:
            print_deliveries(outcomes, with_details=True)

    def print_file_notes(self, notes: Sequence[str]) -> None:
        """Print which files still have a leaked key. With --json, the document has the notes."""
        for note in () if self.as_json else notes:
            warn(note)


def _ask_for_target_name(target: str) -> bool:
    """Prompt for the target's name, and return whether the operator typed it correctly.

    Returns False without a terminal. ``--yes`` does not answer this prompt.
    """
    if not os.isatty(0):
        return False
    prompt = f"To delete the key anyway, enter the name of that target ({escape_controls(target)})"
    return bool(click.prompt(wrap_prompt(prompt), "", show_default=False, err=True) == target)
