"""Finds the variables that a Compose project takes from the shell.

The files are read as text. Asking Compose would run a part of the hook before the operator has
confirmed it, and could fetch remote includes.
"""

import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from string import Template

from rotator.adapters import application_files
from rotator.env_file import parse_env_file

_QUOTED_OR_COMMENT = re.compile(r"""(?m)("(?:\\.|[^"\\\n])*"|(?<!\w)'[^'\n]*')|(?:^|[ \t])#.*""")
_REFERENCE = re.compile(r"\$\$|\$\{([A-Za-z_]\w*)(:?[-+])?|\$([A-Za-z_]\w*)")
"""Matches an escaped dollar sign, or a variable and the operator that makes it optional."""

_NAME_WITHOUT_VALUE = re.compile(
    r"""
    (?: ^ (?:[ \t]*-)? | (?<!\$)[\[{,] | \benvironment: ) [ \t]*
    ["']? ([A-Za-z_]\w*) ["']? (?: :(?:[ \t]+(?:~|null|Null|NULL))? )?
    (?= [ \t\r]* (?:[,\]}]|$) )
    """,
    re.MULTILINE | re.VERBOSE,
)
"""Matches a name alone, which passes a shell's variable on, in YAML's block and flow styles."""

_LITERAL_ASSIGNMENT = re.compile(r"(?m)^[^=\n]*=[ \t]*'[^']*'")
_WORD = re.compile(r"""[^\s"',\[\]{}]+""")


def read_project_file(path: Path) -> str:
    """Return a file's text, which may contain secrets, or "" if the file is unreadable."""
    try:
        return application_files.read_text(path).reveal()
    except OSError, ValueError:
        return ""


def read_compose_files(files: Iterable[Path]) -> dict[Path, str]:
    """Return the text, without comments, of Compose files and of those they include or extend."""
    texts: dict[Path, str] = {}
    pending = list(files)
    while pending:
        if (file := Path(os.path.normpath(pending.pop()))) not in texts:
            texts[file] = _read_without_comments(file)
            named = _find_named_files(file, texts[file], "include|extends")
            pending += (path for path in named if path.suffix in {".yaml", ".yml"})
    return texts


def list_lost_variables(
    texts: Mapping[Path, str],
    env_files: Sequence[Path],
    environ: Mapping[str, str],
    provided: Collection[str],
) -> list[str]:
    """Return the variables that would be blank in a hook, or have another value than they do now.

    Args:
        texts: the result of `read_compose_files`.
        env_files: the files from which Compose takes the project's variables.
        provided: the variables that the hook has.
    """
    used, required = _find_variables("\n".join(texts.values()))
    # An included project has its own variables, in a file that `include` names or in its `.env`.
    included = (
        path.with_name(".env") if path.suffix in {".yaml", ".yml"} else path
        for file, text in texts.items()
        for path in _find_named_files(file, text, "include")
    )
    sources = [*included, *env_files]
    defined = parse_env_file("\n".join(map(read_project_file, sources)))
    for file, text in texts.items():
        sources += _find_named_files(file, text, "env_file")
    for source in sources:
        # A name that is not set now is not reported, because it may be a part of a password.
        names, _ = _find_variables(_LITERAL_ASSIGNMENT.sub("", _read_without_comments(source)))
        used |= names
    changed = {
        name
        for name in used
        if environ.get(name) and environ[name] != defined.get(name)
        # A shell that has loaded the file has expanded its references.
        if environ[name] != Template(defined.get(name, "")).safe_substitute({**environ, **defined})
        # The file's key is the one that rotator keeps current.
        if "sk-or-" not in defined.get(name, "")
    }
    # A variable that is not set now may have been set when the containers were created.
    return sorted((changed | (required - defined.keys())) - set(provided))


def _read_without_comments(path: Path) -> str:
    return _QUOTED_OR_COMMENT.sub(r"\1", read_project_file(path))


def _find_named_files(file: Path, text: str, settings: str) -> list[Path]:
    """Return the existing files in the values of the settings whose names match a pattern."""
    # A value continues on the lines that are blank, are indented further, or are list items.
    values = re.findall(rf"(?m)^( *)(?:{settings}):(.*(?:\n(?:\1[ -].*|[ \r]*$))*)", text)
    paths = (file.parent / word for _, value in values for word in _WORD.findall(value))
    return list(filter(os.path.isfile, paths))


def _find_variables(text: str) -> tuple[set[str], set[str]]:
    """Return the names that a text may take from the shell, and those that have no default."""
    references = _REFERENCE.findall(text)
    used = {braced or plain for braced, _, plain in references}
    required = {braced or plain for braced, operator, plain in references if not operator}
    return used.union(_NAME_WITHOUT_VALUE.findall(text)) - {""}, required - {""}
