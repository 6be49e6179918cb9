"""Reads the configuration: one file in, one frozen value or every problem out."""

from __future__ import annotations

import hashlib
import json
import re
import tomllib
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rotator.config import parsers, validation
from rotator.config.errors import (
    ConfigProblem,
    TableT,
    format_problems,
    unknown_key_problem,
    validate_table,
)
from rotator.config.files import describe_read_error, read_regular_file
from rotator.config.schema import (
    AuditConfig,
    ConfigTable,
    DaemonConfig,
    HttpConfig,
    KubernetesAuth,
    LogConfig,
    Name,
    NotifyConfig,
    OpenRouterConfig,
    SecretSource,
    VaultConfig,
)
from rotator.config.targets import (
    DEFAULT_POLICY_NAME,
    GroupTable,
    HookTable,
    PolicyTable,
    TargetTable,
)
from rotator.config.toml_positions import KeyPath as Place
from rotator.core.customers.group import Group, groups_sharing_field
from rotator.core.target import RotationPolicy, Target
from rotator.errors import ConfigurationError
from rotator.redaction import redact_bytes

MAX_CONFIG_BYTES = 4 * 1024 * 1024
"""The most bytes that the file may have: enough for about twenty thousand targets."""

_MAX_KEY_DOTS = 20
_KEY_SEGMENT_PATTERN = r"""(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')"""
_DEEP_KEY_PATTERN = re.compile(
    rf"(?:^|[\[{{,])[ \t]*(?:{_KEY_SEGMENT_PATTERN}[ \t]*\.[ \t]*){{{_MAX_KEY_DOTS + 1}}}",
    re.MULTILINE,
)
# `tomllib` needs quadratic time for a key with many parts.

_ESSENTIAL_KEYS = frozenset({"instance", "openrouter", "vault", "audit"})

_TABLES_DROPPED_AS_A_UNIT = frozenset({"target", "group", "hook", "policy"})
# Tables that a mistake leaves out as a whole.

_RULE_TABLES = ("target", "group", "policy")

_ERROR_POSITION_PATTERN = re.compile(r"at line (\d+), column (\d+)")
_VALUE_SYNTAX_HINT = "a value is text in quotes, a number such as 50.0, true or false"
_WORLD_READABLE_BIT = 0o004


@dataclass(frozen=True, slots=True)
class Config:
    """The whole configuration, checked.

    Attributes:
        instance: part of the name of every key.
        vault: where secrets and rotator's own state are.
        log: what goes to standard error.
        notify: who is told what needs attention, or None.
        targets: in the file's order.
        groups: templates for more targets, whose members are in Vault.
        hooks: in the file's order.
        source: the file.
        sha256: of the file's bytes, 64 hex digits.
        rules: a digest of its targets, groups and policies. The rest may differ from machine to machine.
        warnings: what may be a mistake, one line each.
        ignored: mistakes, one line each; the tables with them were left out.
    """

    instance: str
    openrouter: OpenRouterConfig
    vault: VaultConfig
    daemon: DaemonConfig
    http: HttpConfig | None
    audit: AuditConfig
    log: LogConfig
    notify: NotifyConfig | None
    targets: tuple[Target, ...]
    groups: tuple[Group, ...]
    hooks: tuple[HookTable, ...]
    source: Path
    sha256: str
    rules: str
    warnings: tuple[str, ...] = field(default=(), compare=False)
    ignored: tuple[str, ...] = field(default=(), compare=False)


def _hash_document(document: object) -> str:
    told = json.dumps(document, sort_keys=True, default=str)
    return hashlib.sha256(told.encode()).hexdigest()[:16]


class TopLevelTable(ConfigTable):
    """The keys above the first table."""

    instance: Name
    """Part of the name of every key that rotator creates. Two installations with one OpenRouter account
    need different names. If you change it, rotator [asks
    why](operations.md#i-restored-moved-or-copied-vault)."""


TABLE_MODELS: dict[str, type[ConfigTable]] = {
    "openrouter": OpenRouterConfig,
    "vault": VaultConfig,
    "daemon": DaemonConfig,
    "http": HttpConfig,
    "audit": AuditConfig,
    "log": LogConfig,
    "notify": NotifyConfig,
    "policy": PolicyTable,
    "target": TargetTable,
    "group": GroupTable,
    "hook": HookTable,
}
"""The model of each table."""


def load(path: Path, *, forgiving: bool = False) -> Config:
    """Return the configuration in a file.

    Args:
        forgiving: leave out targets, policies and settings that are wrong, if the rest can be used.

    Raises:
        ConfigurationError: it cannot be read or used; has every problem with its line.
    """
    try:
        content = read_regular_file(path, MAX_CONFIG_BYTES)
    except OSError as error:
        reason, *to_do = describe_read_error(path, error)
        raise ConfigurationError((f"{path}: {reason}", *to_do)) from None
    return parse(content, path, forgiving=forgiving)


def parse(content: bytes, source: Path, *, forgiving: bool = False) -> Config:
    """Return the configuration in some bytes. Messages name `source` as its file.

    Raises:
        ConfigurationError: it cannot be used; has every problem with its line.
    """
    try:
        written = content.decode("utf-8-sig")  # editors on Windows may put a mark before the text
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        told = f"{source}:{line}: is not UTF-8 text: save the file as UTF-8"
        raise ConfigurationError((told,)) from None
    try:
        _reject_deep_keys(written, source)
        document = tomllib.loads(written)
    except (ValueError, RecursionError) as error:
        raise ConfigurationError((f"{source}{_describe_syntax_error(written, error)}",)) from None
    try:
        reading = _ConfigBuilder(document)
        problems = reading.problems
        while forgiving and reading.problems and _drop_invalid_entries(document, reading.problems):
            reading = _ConfigBuilder(document)
        config = reading.build(source, hashlib.sha256(content).hexdigest())
    except RecursionError:
        told = f"{source}: is nested too deeply: no setting is deeper than three tables"
        raise ConfigurationError((told,)) from None
    if config is None:
        raise ConfigurationError(format_problems(problems, written, str(source)))
    return replace(
        config,
        warnings=format_problems(list(reading.warnings()), written, str(source)),
        ignored=format_problems(problems, written, str(source)),
    )


def _describe_syntax_error(written: str, error: Exception) -> str:
    """Return where a text is not TOML, and why."""
    if not isinstance(error, tomllib.TOMLDecodeError):
        return f": is not TOML: {type(error).__name__}"
    reason, found = str(error), _ERROR_POSITION_PATTERN.search(str(error))
    if found is None:
        return f": is not TOML: {reason}"
    line, column = map(int, found.groups())
    wrong = written.split("\n")[line - 1][column - 1 : column]
    if not wrong.isascii():  # from a web page or a word processor, and it may look right
        reason += f"; the character there is a {unicodedata.name(wrong, 'strange one')}"
    elif reason.startswith(("Invalid value", "Expected newline")):
        reason += f"; {_VALUE_SYNTAX_HINT}"
    return f":{line}: is not TOML: {reason}"


def _drop_invalid_entries(document: dict[str, Any], problems: list[ConfigProblem]) -> bool:
    """Take what is wrong out of a document: whole targets and policies, else single settings.

    Returns:
        Whether that helps. It does not if one of the tables is wrong that every command needs:
        with a default in their place, rotator would look for its state in the wrong place.
    """
    tables = {str(problem.path[0]) for problem in problems}
    if tables & _ESSENTIAL_KEYS or (
        tables - TABLE_MODELS.keys() and not document.keys() >= _ESSENTIAL_KEYS
    ):
        return False
    left_out = False
    for problem in problems:
        place = problem.path[:2] if problem.path[0] in _TABLES_DROPPED_AS_A_UNIT else problem.path
        table: Any = document
        for key in place[:-1]:
            table = table.get(key) if isinstance(table, dict) else None
        last: Any = place[-1]
        if isinstance(table, list):
            left_out |= table[last] is not None
            table[last] = None  # the others keep their number
        elif isinstance(table, dict):
            left_out |= table.pop(last, None) is not None
    return left_out


def _reject_deep_keys(written: str, source: Path) -> None:
    """Refuse a key with so many parts that `tomllib` would need for ever."""
    if found := _DEEP_KEY_PATTERN.search(written):
        line = written.count("\n", 0, found.end()) + 1
        told = f"a key has more than {_MAX_KEY_DOTS} dots; if they are part of a name, put it in quotes"
        raise ConfigurationError((f"{source}:{line}: {told}",))


def _sibling_group_names(groups: Iterable[Group], group: Group) -> tuple[str, ...]:
    return tuple(each.name for each in groups_sharing_field(groups, group) if each is not group)


class _ConfigBuilder:
    """One document on its way to a configuration.

    Each table is read on its own, so that a mistake in one does not hide those in another.
    """

    def __init__(self, document: dict[str, Any]) -> None:
        self.problems: list[ConfigProblem] = []
        self._document = document
        head = {key: value for key, value in document.items() if key == "instance"}
        self._top_level = validate_table(TopLevelTable, head, (), self.problems)
        self._openrouter = self._read_table(OpenRouterConfig, "openrouter")
        self._vault = self._read_table(VaultConfig, "vault")
        self._daemon = self._read_table(DaemonConfig, "daemon", {})
        self._http = self._read_table(HttpConfig, "http", {})
        self._audit = self._read_table(AuditConfig, "audit", {})
        self._log = self._read_table(LogConfig, "log", {})
        self._notify = (
            self._read_table(NotifyConfig, "notify") if "notify" in self._document else None
        )
        self._policies = self._read_policies()
        self._targets = self._read_table_array(TargetTable, "target")
        self._groups = self._read_table_array(GroupTable, "group")
        self._hooks = self._read_table_array(HookTable, "hook")
        self._schema_warnings = [each for each in self.problems if each.is_warning]
        self.problems = [each for each in self.problems if not each.is_warning]
        self._run_cross_checks()

    def build(self, source: Path, sha256: str) -> Config | None:
        if (
            self.problems
            or self._top_level is None
            or self._openrouter is None
            or self._vault is None
            or self._daemon is None
            or self._audit is None
            or self._log is None
        ):
            return None
        policies = {name: each for name, each in self._build_policies().items() if each is not None}
        groups = tuple(
            table.to_group(policies, is_primary=self._is_primary_group(index))
            for index, table in self._groups.items()
        )
        return Config(
            instance=self._top_level.instance,
            openrouter=self._openrouter,
            vault=self._vault,
            daemon=self._daemon,
            http=self._http if "http" in self._document else None,
            audit=self._audit,
            log=self._log,
            notify=self._notify,
            targets=tuple(
                table.to_target(policies[table.policy]) for table in self._targets.values()
            ),
            groups=tuple(
                replace(each, sibling_names=_sibling_group_names(groups, each)) for each in groups
            ),
            hooks=tuple(self._hooks.values()),
            source=source,
            sha256=sha256,
            rules=_hash_document({name: self._document.get(name) for name in _RULE_TABLES}),
        )

    def _is_primary_group(self, index: int) -> bool:
        """Tell whether customers' settings count for a group.

        Not if one above it was left out, which may be the first that follows them: an emergency must
        not give them for their second key what they have for their first.
        """
        above = self._document["group"][:index]
        return None not in above and validation.is_primary_group(self._groups[index], self._groups)

    def warnings(self) -> Iterator[ConfigProblem]:
        yield from self._schema_warnings
        if not self._targets and not self._groups:
            told = "there is no [[target]] and no [[group]], so there is nothing to rotate"
            yield ConfigProblem(("target",), told)
        if self._notify is not None and not self._notify.to:
            yield ConfigProblem(("notify", "to"), "is empty, so no message is sent")
        for name, table in self._policies.items():
            if table is not None:
                yield from validation.find_policy_warnings(("policy", name), table)
        yield from validation.find_target_warnings(self._targets)
        yield from validation.find_excessive_limit_warnings("target", self._targets)
        yield from validation.find_missing_reset_warnings(self._targets)
        yield from validation.find_excessive_limit_warnings("group", self._groups)
        yield from validation.find_group_warnings(self._groups)
        own = [each.vault.path for _, each in self._iter_secret_sources() if each.vault is not None]
        yield from validation.find_path_template_warnings(self._groups, own)
        yield from validation.find_hook_warnings(self._hooks, self._targets, self._groups)
        for path, secret in self._iter_secret_sources():
            if secret.file is not None and _is_world_readable(secret.file):
                yield ConfigProblem(
                    path, f"everybody can read {secret.file}: run chmod o= {secret.file}"
                )

    def _read_table(
        self, model: type[TableT], key: str, default: dict[str, Any] | None = None
    ) -> TableT | None:
        value = self._document.get(key, default)
        if value is None:
            self.problems.append(ConfigProblem((key,), f"the table [{key}] is required"))
            return None
        return validate_table(model, value, (key,), self.problems)

    def _read_policies(self) -> dict[str, PolicyTable | None]:
        found = self._document.get("policy", {})
        policies: dict[str, PolicyTable | None] = {DEFAULT_POLICY_NAME: PolicyTable()}
        if not isinstance(found, dict):
            self.problems.append(
                ConfigProblem(("policy",), f"must be tables such as [policy.{DEFAULT_POLICY_NAME}]")
            )
            return policies
        for name, value in found.items():
            if not isinstance(value, dict) and name in PolicyTable.model_fields:
                message = (
                    f"a policy needs a name: write [policy.{DEFAULT_POLICY_NAME}] above this key"
                )
                self.problems.append(ConfigProblem(("policy", name), message))
                continue
            try:
                parsers.parse_name(name)
            except ValueError as error:
                self.problems.append(ConfigProblem(("policy", name), str(error)))
            policies[name] = validate_table(PolicyTable, value, ("policy", name), self.problems)
        return policies

    def _read_table_array(self, model: type[TableT], key: str) -> dict[int, TableT]:
        """Read an array of tables, and return each by its number."""
        found = self._document.get(key, [])
        if not isinstance(found, list):
            message = f"must be an array of tables: write [[{key}]], with two brackets"
            self.problems.append(ConfigProblem((key,), message))
            return {}
        tables = {}
        for index, value in enumerate(found):
            if value is None:
                continue  # left out
            table = validate_table(
                model, value, (key, index), self.problems, drop_invalid_values=True
            )
            if table is not None:
                tables[index] = table
        return tables

    def _run_cross_checks(self) -> None:
        for key in self._document:
            if key not in TABLE_MODELS and key != "instance":
                self.problems.append(unknown_key_problem((key,), ["instance", *TABLE_MODELS]))
        refused = {name for name, table in self._policies.items() if table is None}
        for name, table in self._policies.items():
            if table is not None:
                found = list(validation.validate_policy(("policy", name), table))
                self.problems.extend(found)
                refused |= {name} if found else set()
        if self._top_level and self._vault and self._vault.copy_of == self._top_level.instance:
            message = "is this instance itself: give the copy an `instance` of its own"
            self.problems.append(ConfigProblem(("vault", "copy_of"), message))
        self.problems.extend(
            validation.validate_connections(self._openrouter, self._vault, self._daemon)
        )
        usable = {
            name: None if name in refused else policy
            for name, policy in self._build_policies().items()
        }
        self.problems.extend(
            validation.validate_targets(self._targets, usable, self._vault, self._openrouter)
        )
        self.problems.extend(
            validation.validate_groups(self._groups, self._targets, usable, self._vault)
        )
        self.problems.extend(
            validation.validate_hooks(
                self._hooks, has_destinations=bool(self._notify and self._notify.to)
            )
        )
        told = {problem.path for problem in self.problems}
        self.problems.extend(
            ConfigProblem(path, "looks like a secret: do not write it here, refer to it")
            for path, value in _iter_strings(self._document, ())
            if path not in told and redact_bytes(value.encode()) != value.encode()
        )

    def _build_policies(self) -> dict[str, RotationPolicy | None]:
        return {
            name: None if table is None else table.to_policy()
            for name, table in self._policies.items()
        }

    def _iter_secret_sources(self) -> Iterator[tuple[Place, SecretSource]]:
        if self._openrouter is not None:
            yield ("openrouter", "management_key"), self._openrouter.management_key
        # Kubernetes writes a service account's token, and only the pod can read it.
        if self._vault is not None and not isinstance(self._vault.auth, KubernetesAuth):
            yield from validation.iter_auth_sources(self._vault.auth)
        for index, hook in self._hooks.items():
            if hook.secret is not None:
                yield ("hook", index, "secret"), hook.secret
        if self._notify is not None:
            yield from ((("notify", "to"), each) for each in self._notify.to)


def _iter_strings(value: object, path: Place) -> Iterator[tuple[Place, str]]:
    """Yield every text in a document with its place."""
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _iter_strings(inner, (*path, key))
    elif isinstance(value, list):
        for index, inner in enumerate(value):
            yield from _iter_strings(inner, (*path, index))


def _is_world_readable(file: Path) -> bool:
    try:
        return bool(file.stat().st_mode & _WORLD_READABLE_BIT)
    except OSError:
        return False
