"""Finds out how a shell command uses its standard input and its variables, without running it.

`add` refuses commands on this evidence, so it errs on the side of finding nothing: a program that
it does not know reads no input, and syntax that it does not know, such as `case`, a function or a
here-document, ends the analysis. A script's file is never opened.
"""

import re
from collections.abc import Sequence
from enum import Flag, auto
from itertools import dropwhile, pairwise

from rotator.structs import Frozen

_BLANKS = r"(?:[ \t]|\\\n)+|#[^\n]*"
_WORD_END = r"(?![^\s;&|()<>])"
_LIST_END = rf"\Z|\)|(?:\}}|then|elif|else|fi|do|done){_WORD_END}"
_REDIRECTION = r"\d*(?:<<<|<(?!<)&?|>[>&|]?)[ \t]*"
_NAME = r"[A-Za-z_]\w*"
_ASSIGNMENT = re.compile(rf"({_NAME})=(?!\$\{{?\1\}}?\Z)")
"""`NAME="$NAME"` only passes a variable on."""

_BEFORE_PROGRAM = re.compile(rf"{_NAME}=|(command|env|exec|nohup|npx|sudo)\Z")

_READ = r"(?:IFS=\S* +)?read(?: +-r)?(?: +\w+)+ *"
_CHECKED_READ = rf"(?:while|if)\s+{_READ}[;\n]\s*(?:do|then)\s|{_READ}(?:&&|\|\|\s*exit\b)"
_FATAL_READ = rf"\s*set -\w*e[\w ]*[;&\s]+{_READ}[;\n]"
_SSH_WITHOUT_INPUT = re.compile(r"-[a-zA-Z]*[fnGNOQV]|.*(?i:StdinNull)")

_STDIN_ARGUMENT = re.compile(r"/dev/(stdin|fd/0)|[=@]-\Z")
_STORE_COMMAND = re.compile(r"(secrets?|variable|env) (set|put|add|update)")
_VALUE_ARGUMENT = re.compile(r"\w+=|-[bfv]|--(body|value|(env-|from-)?file)\b")
_WITHOUT_POSITIONAL_VALUE = frozenset({"gh", "vercel", "wrangler"})
_STORE_PROGRAMS = _WITHOUT_POSITIONAL_VALUE | {"doppler"}
"""Other programs have such commands too, but pass the value in other ways."""


class InputUse(Flag):
    """What a command does with its own standard input, as opposed to a pipe or a file."""

    NONE = 0
    NEEDS_NEWLINE = auto()
    """It depends on the success of `read`, which fails without a final newline."""
    DRAINS = auto()
    """It runs `ssh`, which consumes the input even if the remote command does not read it."""
    READS_AFTER_DRAIN = auto()


class ShellAnalysis(Frozen):
    """What a shell command does.

    Attributes:
        reads: how often it reads its standard input. A loop counts as two passes.
        commands: the unquoted words of each simple command, from the program's name on.
        expanded: the variables that it expands without a default, and parameters such as ``$1``.
        assigned: the variables that it sets in the shell.
        passed: the variables that it sets only for a program, as in ``NAME=VALUE PROGRAM``.
    """

    reads: int = 0
    commands: tuple[tuple[str, ...], ...] = ()
    expanded: frozenset[str] = frozenset()
    assigned: frozenset[str] = frozenset()
    passed: frozenset[str] = frozenset()
    input_use: InputUse = InputUse.NONE


def analyze_shell_command(script: str) -> ShellAnalysis:
    """Return what a command does. The result is empty if its syntax is unknown or invalid."""
    parser = _Parser(script)
    try:
        reads = parser.parse_list(r"\Z")
    except _UnknownSyntaxError, RecursionError:
        return ShellAnalysis()
    return ShellAnalysis(
        reads,
        tuple(parser.commands),
        frozenset(parser.expanded),
        frozenset(parser.assigned),
        frozenset(parser.passed),
        parser.input_use,
    )


class _UnknownSyntaxError(Exception):
    """The parser cannot continue."""


class _Parser:
    """A recursive descent parser. Each method returns how often its part reads standard input."""

    def __init__(self, script: str) -> None:
        self._script = script
        self._position = 0
        self.commands: list[tuple[str, ...]] = []
        self.expanded: set[str] = set()
        self.assigned: set[str] = set()
        self.passed: set[str] = set()
        self.input_use = InputUse.NEEDS_NEWLINE if self._peek(_FATAL_READ) else InputUse.NONE

    def _peek(self, pattern: str) -> re.Match[str] | None:
        return re.compile(pattern, re.DOTALL).match(self._script, self._position)

    def _take(self, pattern: str) -> re.Match[str] | None:
        if match := self._peek(pattern):
            self._position = match.end()
        return match

    def _require(self, pattern: str) -> re.Match[str]:
        if match := self._take(pattern):
            return match
        raise _UnknownSyntaxError

    def parse_list(self, end: str = "") -> int:
        """Parse commands up to a closing word or bracket, and take that if it matches `end`."""
        reads = 0
        is_piped = False
        while not self._peek(_LIST_END):
            if self._take(rf"{_BLANKS}|&&|\|\||[;&\n]|!\s"):
                continue
            if self._take(r"\|"):
                is_piped = True
                continue
            earlier_use = self.input_use
            command_reads = self._parse_command()
            reads += 0 if is_piped else command_reads
            if is_piped or self._peek("&(?!&)"):  # a background job gets no input
                self.input_use = earlier_use
            is_piped = False
        self._require(end)
        return reads

    def _parse_command(self) -> int:
        earlier_use = self.input_use
        if self._peek(_CHECKED_READ):
            self.input_use |= InputUse.NEEDS_NEWLINE
        reads = self._parse_compound_command()
        words: list[str] = []
        substitution_reads = 0
        inputs = []
        # Only after a compound command can a closing word follow without a separator.
        end = r"\Z|[;&|)\n]" if reads is None else rf"[;&|\n]|{_LIST_END}"
        while not self._peek(end):
            if self._take(_BLANKS):
                continue
            redirection = self._take(_REDIRECTION)
            word, word_reads = self._parse_word()
            substitution_reads += word_reads
            if redirection is None:
                words.append(word)
            elif redirection[0].lstrip("0").startswith("<"):
                inputs.append(word)
        if reads is None:
            reads = self._record_simple_command(words)
        if inputs:
            self.input_use = earlier_use
        return substitution_reads + (inputs[-1] == "/dev/stdin" if inputs else reads)

    def _parse_compound_command(self) -> int | None:
        """Parse a group, a condition or a loop. Return None if a simple command follows instead."""
        if opening := self._take(r"\(|\{\s"):
            return self.parse_list(r"\)" if opening[0] == "(" else r"\}")
        if self._take(r"if\s"):
            return self._parse_branches()
        if loop := self._take(rf"for\s+({_NAME})\s+in\s"):
            self.assigned.add(loop[1])
            reads = 0
            while not self._take(r"[;\n]\s*do\s"):
                reads += 0 if self._take(_BLANKS) else self._parse_word()[1]
            return reads + 2 * self.parse_list("done")
        if self._take(r"(?:while|until)\s+"):
            passes = 1 if self._peek(r"(?:IFS=\S*\s+)?read\s") else 2  # `read` stops at the end
            return passes * self.parse_list("do") + 2 * self.parse_list("done")
        if self._peek(r"(?:case|for|function)\s"):
            raise _UnknownSyntaxError
        return None

    def _parse_branches(self) -> int:
        """Parse what follows `if` or `elif`. Only one of the branches runs."""
        condition = self.parse_list("then")
        earlier_use = self.input_use
        branch = self.parse_list()
        self.input_use &= earlier_use | ~InputUse.DRAINS
        if self._take("elif"):
            return condition + max(branch, self._parse_branches())
        self._take("else")
        return condition + max(branch, self.parse_list("fi"))

    def _parse_word(self) -> tuple[str, int]:
        """Return the next word without its quotes, and the reads of its command substitutions."""
        if self._peek(_WORD_END):
            raise _UnknownSyntaxError
        text = ""
        reads = 0
        is_quoted = False
        while is_quoted or not self._peek(_WORD_END):
            start = self._position
            if self._take('"'):
                is_quoted = not is_quoted
            elif self._peek("[$`]"):
                # The program gets only a substitution's output. If the text stayed, each enclosing
                # `sh -c` would count its reads again, and double the time of the analysis.
                is_substitution = self._peek(r"\$\(|`")
                reads += self._parse_expansion()
                text += "$()" if is_substitution else self._script[start : self._position]
            elif not is_quoted and self._peek("'"):
                text += self._require("'([^']*)'")[1]
            else:
                text += self._require(r"\\?(.)")[1]
        return text, reads

    def _parse_expansion(self) -> int:
        if self._take(r"\$\(\([^()]*\)\)"):  # in arithmetic, an unset variable is zero
            return 0
        if self._take(r"\$\("):
            return self.parse_list(r"\)")
        if quoted := self._take("`([^`]*)`"):
            inner = analyze_shell_command(quoted[1])
            self.commands += inner.commands
            self.expanded |= inner.expanded - inner.assigned
            self.passed |= inner.passed
            return inner.reads
        if plain := self._take(rf"\$({_NAME})|\$\{{({_NAME})(?:[%#][^{{}}]*)?\}}"):
            self.expanded.add(plain[1] or plain[2])
        elif parameter := self._take(r"\$([1-9*])|\$\{([1-9*])\}"):
            if not any(command[0] == "set" for command in self.commands):
                self.expanded.add(f"${parameter[1] or parameter[2]}")
        elif default := self._take(rf"\$\{{({_NAME}):?=[^{{}}]*\}}"):
            self.assigned.add(default[1])
        else:
            self._require(r"\$\{[^{}]*\}|\$\$|\$(?!\{)")
        return 0

    def _record_simple_command(self, words: Sequence[str]) -> int:
        command = tuple(dropwhile(_BEFORE_PROGRAM.match, words))
        settings = list(words[: len(words) - len(command)])
        program = command[0].rpartition("/")[2] if command else ""
        arguments = command[1:]
        # After an option of a wrapper, as in `env -i NAME=VALUE`, the program is unknown.
        is_assignment = program in {"", "export", "readonly", "declare"}
        if is_assignment or program.startswith("-"):
            settings += arguments
        for name in (match[1] for match in map(_ASSIGNMENT.match, settings) if match):
            # In `A=1 B=$A PROGRAM`, the later assignment does see the earlier one.
            is_visible = is_assignment or re.search(rf"=[^\s=]*\$\{{?{name}\b", " ".join(settings))
            (self.assigned if is_visible else self.passed).add(name)
        if program in {"read", "getopts"}:
            self.assigned.update(arguments)
        self.commands.append((program, *arguments))
        return self._record_input_use(program, arguments)

    def _record_input_use(self, program: str, arguments: Sequence[str]) -> int:
        inner = ShellAnalysis(_is_reader(program, arguments))
        if program in {"sh", "bash", "ssh"} and arguments and " " in arguments[-1]:
            inner = analyze_shell_command(arguments[-1])
        if inner.reads and InputUse.DRAINS in self.input_use:
            self.input_use |= InputUse.READS_AFTER_DRAIN
        if program != "ssh":
            self.input_use |= inner.input_use
        elif not any(map(_SSH_WITHOUT_INPUT.match, arguments)):
            self.input_use |= inner.input_use | InputUse.DRAINS
        return inner.reads


def _is_reader(program: str, arguments: Sequence[str]) -> bool:
    """Return whether a program is known to read its standard input."""
    return program not in {"echo", "printf"} and (
        program in {"read", "tee", "tr"}
        or (program == "cat" and set(arguments) <= {"-"})
        or any(map(_STDIN_ARGUMENT.search, arguments))
        or _stores_input((program, *arguments))
    )


def _stores_input(words: Sequence[str]) -> bool:
    """Return whether a command such as ``gh secret set NAME`` gets no value from its arguments."""
    while "--" in words:  # a value follows, or another program as after `doppler run`
        words = words[words.index("--") + 1 :]
    programs: set[str] = set()
    for position, pair in enumerate(pairwise(words)):
        rest = words[position + 2 :]
        if _STORE_COMMAND.fullmatch(" ".join(pair)) and rest and programs & _STORE_PROGRAMS:
            has_positional_value = _WITHOUT_POSITIONAL_VALUE.isdisjoint(programs) and any(
                not first.startswith("-") and not second.startswith("-")
                for first, second in pairwise(rest)
            )
            return not has_positional_value and not any(map(_VALUE_ARGUMENT.match, rest))
        programs.add(pair[0].rpartition("/")[2].partition("@")[0])  # npx takes NAME@VERSION
    return False
