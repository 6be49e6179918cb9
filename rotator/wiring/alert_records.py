"""Decides under which name, and in which local file, a configuration's alerts are recorded."""

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

from rotator.adapters.alert_file import AlertFile
from rotator.config import Config


def identify_configuration(config: Config) -> str:
    """Return an id that distinguishes the configurations on one store by their targets and groups.

    Neither the host nor the path would do: every pod has a new host name and the same path.
    """
    names = [target.name for target in config.targets] + [group.name for group in config.groups]
    return _digest(sorted(names))


def locate_alert_file(config: Config) -> AlertFile:
    """Return the installation's file: beside the audit trail, or else in a directory for state."""
    # The name must survive the fix of an outage, so the store's address is no part of it. Neither
    # is the directory `..TIMESTAMP`, in which Kubernetes mounts a ConfigMap for each pod.
    source = Path(os.path.realpath(config.source))
    parts = [part for part in source.parts if not part.startswith("..")]
    audit_directory = (config.audit.path.parent,) if config.audit.path is not None else ()
    return AlertFile(
        f".rotator-alerts-{_digest([config.instance, *parts])}.json",
        audit_directory + _find_below("STATE_DIRECTORY"),
        # Both, because `uninstall` may have the first variable although the scheduler lacks it.
        _find_below("XDG_STATE_HOME", "rotator") + _find_below("HOME", ".local/state/rotator"),
    )


def _find_below(variable: str, relative: str = "") -> tuple[Path, ...]:
    """Return a path below the directory that an environment variable names, if it names one."""
    directory = Path(os.environ.get(variable, ""))
    return (directory / relative,) if directory.is_absolute() else ()


def _digest(words: Iterable[str]) -> str:
    return hashlib.sha256(os.fsencode(" ".join(words))).hexdigest()[:12]
