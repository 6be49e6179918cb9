"""Fills in the systemd units and the admin wrapper, and checks that their sandbox permits it."""

import re
import shlex
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

import rotator
from rotator.config import Config
from rotator.errors import ConfigurationError
from rotator.services.common.root_files import find_modifiable_part
from rotator.services.generate.files import GeneratedFile, read_shipped_file
from rotator.services.generate.host_paths import (
    LOGS_DIRECTORY,
    STATE_DIRECTORY,
    find_hidden_directory,
)
from rotator.services.generate.references import find_secret_references, format_setting
from rotator.structs import Frozen

UNITS = ("rotator.service", "rotator-rotate@.service", "rotator-once.service", "rotator-once.timer")

_SHIPPED_EXECUTABLE = "/opt/rotator/bin/rotator"
_SHIPPED_CONFIG = "/etc/rotator/config.toml"

_PLAIN_PATH = re.compile(r"[\w/.+@-]+")
"""A path that needs no quoting, in a unit or in a shell script."""

_CREDENTIAL_LINES = re.compile(r"^(.*LoadCredentialEncrypted=)\S+(.*\n)(?:\1.*\n)*", re.MULTILINE)


class ServiceSettings(Frozen):
    """What the units and the wrapper need to know about an installation.

    Attributes:
        warnings: what will make the service fail, unless the operator adds a drop-in, and what
            puts its credentials at risk.
    """

    executable: Path
    config: Path
    credentials: tuple[str, ...]
    warnings: tuple[str, ...]


def inspect_installation(config: Config, executable: Path | None) -> ServiceSettings:
    """Return the service's settings, with warnings about what will not work in its sandbox.

    Args:
        executable: the program that the service runs, or None for the running one.

    Raises:
        ConfigurationError: the service could not read the program or the configuration.
    """
    program_files = [executable.absolute()] if executable else _locate_running_program()
    source = config.source.absolute()
    problems = []
    if obstacle := next(filter(None, map(_find_obstacle, program_files)), None):
        problems += [
            f"the service cannot run this installation of rotator: {obstacle}",
            (
                "as root, run `python3.15 -m venv /opt/rotator`, install rotator with "
                "`/opt/rotator/bin/pip install`, run `chmod -R a+rX /opt/rotator`, and repeat this "
                f"command with {_SHIPPED_EXECUTABLE}; see `rotator docs install-systemd`"
            ),
        ]
    if obstacle := _find_obstacle(source):
        problems += [
            f"the service cannot read the configuration: {obstacle}",
            (
                f"run `rotator --config {shlex.quote(str(source))} generate service-config --output "
                f"/etc/rotator`, and repeat this command with `--config {_SHIPPED_CONFIG}`"
            ),
        ]
    if problems:
        raise ConfigurationError(tuple(problems))
    references = find_secret_references(config).values()
    credentials = dict.fromkeys(ref.credential for ref in references if ref.credential)
    warnings = (*_warn_if_modifiable([*program_files, source]), *_warn(config))
    return ServiceSettings(program_files[0], source, tuple(credentials), warnings)


def generate_units(settings: ServiceSettings) -> list[GeneratedFile]:
    """Return the shipped systemd units with this installation's paths and credentials filled in."""
    return [_fill_in(read_shipped_file(f"deploy/systemd/{name}", name), settings) for name in UNITS]


def generate_wrapper(settings: ServiceSettings) -> GeneratedFile:
    """Return the script with which root runs commands with the service's user and credentials."""
    return _fill_in(read_shipped_file("deploy/systemd/rotator-admin", "rotator"), settings)


def _fill_in(file: GeneratedFile, settings: ServiceSettings) -> GeneratedFile:
    """Return a shipped file with this installation's executable, configuration and credentials."""
    text = _CREDENTIAL_LINES.sub(
        lambda match: "".join(match[1] + name + match[2] for name in settings.credentials),
        file.text,
    )
    text = text.replace(_SHIPPED_EXECUTABLE, str(settings.executable))
    return GeneratedFile(file.name, text.replace(_SHIPPED_CONFIG, str(settings.config)))


def _locate_running_program() -> list[Path]:
    """Return the executable, then the interpreter and the package, which may be elsewhere."""
    script = Path(sys.argv[0])
    if script.name != "rotator":  # It was started as `python -m rotator`.
        script = Path(sys.executable).with_name("rotator")
    return [script.resolve(), Path(sys.executable), Path(rotator.__file__)]


def _find_obstacle(path: Path) -> str | None:
    """Return why the service cannot read a file, or None if it can.

    The file must have a path that needs no quoting, lie outside the directories that the unit
    hides, exist, and be readable by every user.
    """
    if not _PLAIN_PATH.fullmatch(str(path)):
        return f"{path} contains a space or another character that is special to systemd"
    resolved = path.resolve()
    for candidate in (path, resolved):
        if directory := find_hidden_directory(candidate):
            return f"{candidate} is in {directory}, which the hardened unit hides"
    needed = dict.fromkeys(reversed(resolved.parents), stat.S_IXOTH) | {resolved: stat.S_IROTH}
    for part, permission in needed.items():
        try:
            if not part.stat().st_mode & permission:
                command = shlex.join(("chmod", "o+rX", str(part)))
                return f"other users have no access to {part} (run `{command}`)"
        except OSError as error:
            return f"{path}: {error.strerror}"
    return None


def _warn_if_modifiable(files: list[Path]) -> Iterator[str]:
    """Yield a warning for each path through which an unprivileged user controls the service."""
    for part in dict.fromkeys(filter(None, map(find_modifiable_part, files))):
        yield (
            f"a user other than root can modify {part}, and so obtain the service's management "
            "key: keep the program and the configuration in files and directories that only root "
            "can write to; see `rotator docs install-systemd`"
        )


def _warn(config: Config) -> Iterator[str]:
    """Yield a warning for each setting that does not work in the units as they are shipped."""
    fix = "`rotator generate service-config` adapts the configuration"
    for path, source in find_secret_references(config).items():
        setting = format_setting(path)
        if source.env is not None:
            yield f"{setting}: the service does not have the variable {source.env}; {fix}"
        elif source.file is not None and (obstacle := _find_hidden_or_private(source.file)):
            yield f"{setting}: {obstacle}; {fix}"
    for name, table in (("openrouter", config.openrouter), ("vault", config.vault)):
        for setting, value in table or ():
            if isinstance(value, Path) and (obstacle := _find_hidden_or_private(value)):
                yield f"{name}.{setting}: {obstacle}"
    written = (
        *(("store.path", store, STATE_DIRECTORY) for store in config.backend.directories),
        ("audit.path", config.audit.path, LOGS_DIRECTORY),
    )
    for setting, location, directory in written:
        if location is not None and not any(
            map(location.is_relative_to, (STATE_DIRECTORY, LOGS_DIRECTORY))
        ):
            yield f"{setting}: the service cannot write to {location}: use {directory}; {fix}"


def _find_hidden_or_private(path: Path) -> str | None:
    """Return a warning if the service may be unable to read `path`, or else None.

    Unlike `_find_obstacle`, never advises making the file public, because it may be a secret.
    """
    if _find_obstacle(path) is None:
        return None
    return f"the service may be unable to read {path}, which is missing, private or hidden from it"
