"""The callbacks through which the search asks questions and reports its progress."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Protocol


class InitPrompts(Protocol):
    """Asks the operator for the values that the environment and the request do not provide."""

    def ask_vault_address(self) -> str: ...

    def ask_vault_token(self, hint: str) -> str:
        """Return the token. The hint says how the operator can print it."""
        ...

    def ask_management_key(self) -> str: ...

    def confirm_or_abort(self, question: str) -> None: ...

    def ask_first_secret(self, default: str) -> str:
        """Return the path of the secret that is to get the first key."""
        ...


class InitConsole(Protocol):
    """Shows the progress of the search to the operator, who can interrupt the search."""

    def report(self, message: str) -> None: ...

    def warn(self, message: str) -> None: ...

    def track_reads[T](self, results: Iterator[T], total: int) -> Iterator[T]:
        """Yield `results` unchanged as each secret is read, for example to show a progress bar."""
        ...

    def catch_interrupts(self) -> AbstractContextManager[Callable[[], bool]]:
        """Catch interrupts within a block, and yield a function that returns whether one arrived.

        Outside the block, for example at a prompt, an interrupt ends the command immediately.
        """
        ...

    def format_resume_hint(
        self, paths: Sequence[str], remaining: Sequence[str], error: str | None
    ) -> str:
        """Return how to continue a search that ended early. The text also goes into the file.

        Args:
            paths: the paths that the operator asked to search.
            remaining: the secrets that were not read, in order.
            error: what ended the search, or None if the operator did.
        """
        ...
