"""Reads a hook's command without running it, to find the programs and the files that it needs.

Only the shell knows what a script really does, so a refusal must name a way past a wrong guess.
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from itertools import dropwhile, pairwise
from pathlib import Path
from shutil import which

from rotator.adapters.hooks.command import INHERITED_ENV_VARS, describe_missing_program
from rotator.services.common.root_files import find_modifiable_part
from rotator.structs import Frozen

_SHELLS = frozenset({"sh", "bash", "dash", "zsh"})
_SHELL_WORDS = frozenset(
    """
    . alias break builtin case cd command continue declare echo eval exec exit export false for
    function getopts hash if kill local printf pushd pwd read readonly return set shift shopt source
    test time times trap true type typeset ulimit umask unalias unset until wait while
    """.split()  # noqa: SIM905 - a literal would take a line for each word
)
_WORDS_BEFORE_PROGRAM = frozenset(
    {"!", "{", "do", "else", "env", "exec", "if", "nohup", "npx", "sudo", "then"}
)
_FIRST_WORD = re.compile(r"\s*(?:exec\s+)?((?:~/)?[\w./][\w./+-]*)(?=[\s;&|]|$)(?!\s*\()")
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SEPARATOR = re.compile(r"[;&|()\n]+")
_BACKGROUND = re.compile(r"(?<!&)&(?!&)")
_INTERPRETER = re.compile(r"\.|source|(ba|da|z)?sh|python[\d.]*|node|bun|deno|perl|php|ruby|pm2")
_SET_BY_SHELL = ("PWD", "OLDPWD", "IFS", "PPID")
_VARIABLE_ASSIGNMENT = re.compile(r"(?<![\w$-])([A-Za-z_][A-Za-z0-9_]*)=(?![\"']?\$\{?\1\b)")

_COMPOSE_STEMS = ("compose", "docker-compose")
_PROJECT_FILES = {
    "just": ("justfile", "Justfile"),
    "make": ("GNUmakefile", "makefile", "Makefile"),
    **dict.fromkeys(("npm", "pnpm", "yarn"), ("package.json",)),
}
"""The files in its working directory from which a program takes the commands that it runs."""


class SimpleCommand(Frozen):
    """One program of a hook with its arguments, without assignments and wrappers such as `nohup`.

    Attributes:
        directory: the working directory, after any earlier `cd`.
        may_be_in_background: whether an ``&`` follows, which may apply to a group of commands.
        variables: those that it has, or None if an earlier command may set any, as ``. FILE`` does.
    """

    words: tuple[str, ...]
    directory: Path
    may_be_in_background: bool = False
    variables: frozenset[str] | None = None

    @property
    def name(self) -> str:
        """The program without its directory."""
        return self.words[0].rpartition("/")[2]

    @property
    def is_compose(self) -> bool:
        """Whether this runs Docker Compose or podman-compose on this machine's files."""
        is_plugin = self.name in {"docker", "podman"} and "compose" in self.words
        return is_plugin or self.name in {"docker-compose", "podman-compose"}

    def locate(self, word: str) -> Path:
        """Return the path that an argument names."""
        return self.directory / os.path.expanduser(word)  # noqa: PTH111 - never raises

    def list_option_paths(self, *options: str) -> list[Path]:
        """Return the path that follows each of the options, after a space or an equals sign."""
        parts = [part for word in self.words for part in word.split("=", word.startswith("-"))]
        return [self.locate(value) for option, value in pairwise(parts) if option in options]


def parse_script(script: str, directory: Path) -> list[SimpleCommand]:
    """Return the commands of a shell script, or none if its quotes are unbalanced."""
    # A substitution would end its command, and hide the later options of `docker run`.
    script = re.sub(r"\$\((pwd|id -[ug])\)", ".", script)
    lexer = shlex.shlex(script.replace("\\\n", ""), posix=True, punctuation_chars="();<>|&\n")
    lexer.whitespace = " \t\r"
    lexer.whitespace_split = True
    lexer.commenters = ""  # shlex would also take the # within a word for a comment
    try:
        tokens = [*lexer, ";"]
    except ValueError:
        return []
    separators = {index: token for index, token in enumerate(tokens) if _SEPARATOR.fullmatch(token)}
    last_ampersand = max(
        (index for index, token in separators.items() if _BACKGROUND.search(token)), default=-1
    )
    commands = []
    variables: frozenset[str] | None = list_provided_variables(script)
    for previous, end in pairwise((-1, *separators)):
        if words := tuple(dropwhile(_precedes_program, tokens[previous + 1 : end])):
            command = SimpleCommand(words, directory, end <= last_ampersand, variables)
            commands.append(command)
            # `export $(cat FILE)` and `env $(cat FILE)` are split at the parenthesis.
            if words[0] in {".", "source", "eval"} or words in {("export", "$"), ("$",)}:
                variables = None
            if words[0] == "cd":
                directory = command.locate(words[-1] if words[1:] else "~")
    return commands


def list_provided_variables(script: str) -> frozenset[str]:
    """Return the variables that a hook inherits, or that its script sets."""
    return frozenset((*INHERITED_ENV_VARS, *_SET_BY_SHELL, *_VARIABLE_ASSIGNMENT.findall(script)))


def _precedes_program(word: str) -> bool:
    return word in _WORDS_BEFORE_PROGRAM or _ASSIGNMENT.match(word) is not None


def _find_script(call: Sequence[str]) -> str | None:
    """Return the script of a call such as ``sh -c SCRIPT``, or None."""
    is_script = len(call) > 2 and call[0].rpartition("/")[2] in _SHELLS and call[1] == "-c"
    return call[2] if is_script else None


def _list_search_directories(directory: Path, path: str | None) -> list[Path]:
    """Return a hook's PATH. A relative entry starts at the hook's directory, not at rotator's."""
    entries = os.get_exec_path() if path is None else path.split(os.pathsep)
    return [directory / entry for entry in entries]


def find_missing_program(
    call: Sequence[str], directory: Path | None, path: str | None
) -> tuple[str, str] | None:
    """Return the program that a hook cannot start and the reason, or None.

    In a shell script, only the first word is checked, because the script may create a later
    program, change PATH, or not need the program at all.
    """
    programs = [call[0]]
    first_word = _FIRST_WORD.match(_find_script(call) or "")
    if first_word is not None and first_word[1] not in _SHELL_WORDS:
        programs.append(os.path.expanduser(first_word[1]))  # noqa: PTH111 - never raises
    if path is not None:
        path = os.pathsep.join(map(str, _list_search_directories(directory or Path(), path)))
    for program in programs:
        if problem := describe_missing_program(program, directory, path):
            return program, problem
    return None


def find_compose_files(command: SimpleCommand) -> list[Path]:
    """Return the files that a Compose command names, or else those that Compose would find."""
    if not command.is_compose:
        return []
    if named := command.list_option_paths("-f", "--file"):
        return named
    start = (*command.list_option_paths("--project-directory"), command.directory)[0]
    for folder in (start, *start.parents):
        candidates = (
            folder / f"{stem}{variant}.{suffix}"
            for variant in ("", ".override")
            for stem in _COMPOSE_STEMS
            for suffix in ("yaml", "yml")
        )
        if files := list(filter(os.path.isfile, candidates)):
            return files
    return []


def describe_root_risk(call: Sequence[str], directory: Path | None, path: str | None) -> str:
    """Return a warning if another user could decide what a hook runs as root, or else ""."""
    inputs = _list_code_paths(call, directory or Path(), path)
    part = next(filter(None, map(find_modifiable_part, inputs)), None)
    if part is None:
        return ""
    return (
        f"a hook runs as root, but another user can modify {part}, and could use that to run any "
        "command as root. Run rotator as the user who owns the application, or let the hook use "
        "only files and PATH directories that only root can modify"
    )


def _list_code_paths(call: Sequence[str], directory: Path, path: str | None) -> Iterator[Path]:
    """Yield the programs, scripts and project files of a hook, and where it looks for programs."""
    script = parse_script(_find_script(call) or "", directory)
    for command in (*script, SimpleCommand(tuple(call), directory)):
        program = command.words[0]
        if "/" in program:
            yield command.locate(program)
        elif program not in _SHELL_WORDS:
            # A user who can write to an earlier directory of PATH can put a program there.
            for folder in _list_search_directories(command.directory, path):
                yield folder / program
                if which(folder / program):
                    break
        names = _PROJECT_FILES.get(command.name, ())
        if _INTERPRETER.fullmatch(command.name):
            names = command.words[1:]
        yield from filter(os.path.isfile, map(command.locate, names))
        yield from find_compose_files(command)
