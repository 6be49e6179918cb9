"""Decides which target each key in the application's files belongs to."""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime

from rotator.core.formatting import format_names, short_hash
from rotator.core.keys.marker import GONE_INSTALLATION_ADVICE, parse_marker
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.model.snapshot import ProcessIdentity
from rotator.core.reasons import Reason
from rotator.core.spending.key_rule import is_at_limit
from rotator.errors import Problem
from rotator.services.add.key_files import KeyFile, find_same_file
from rotator.services.add.model import KeyMatch
from rotator.services.add.state import StoredTarget, StoreState
from rotator.services.common.errors import ChangeRefusedError
from rotator.structs import Frozen, Mutable, field

_MAX_REPORTED_KEYS = 10

_OwnedMatches = list[tuple[StoredTarget, KeyMatch]]
_SkippedMatches = list[tuple[KeyMatch, Problem]]


class Inventory(Frozen):
    """The keys of the account, and their owners.

    Attributes:
        keys: the account's keys by hash. Management keys are not among them.
        describe_unlisted: takes the hash of a key in a file that `keys` lacks, and says what it is.
    """

    store: StoreState
    keys: Mapping[str, IssuedKey]
    describe_unlisted: Callable[[str], Problem]
    now: datetime
    identity: ProcessIdentity

    def find_owners(self, key_hash: str) -> list[StoredTarget]:
        """Return the targets that serve a key, followed by those that have it as an old key."""
        targets = sorted(self.store.targets.values(), key=lambda target: not target.configured)
        return [
            *(target for target in targets if target.served_key == key_hash),
            *(target for target in targets if key_hash in target.old_keys),
        ]

    def describe_defect(self, key_hash: str) -> str:
        """Return why a key must not be used, such as "is disabled", or "" if it works."""
        for owner in self.find_owners(key_hash):
            if (ledger := owner.ledger) is not None and any(
                key.hash == key_hash and key.compromised
                for key in (*ledger.list_tracked_keys(), *ledger.deleted)
            ):
                return "was reported as leaked"
        return {
            None: "",
            Reason.GONE: "is deleted or is not in the account",
            Reason.EXPIRED: "has expired",
            Reason.DISABLED: "is disabled",
        }[find_invalid_reason(self.keys.get(key_hash), self.now)]

    def find_import_problem(self, key: IssuedKey, *, must_work: bool = True) -> Problem | None:
        """Return why a key that no target has cannot become a target's key, or None."""
        marker = parse_marker(key.name)
        installation = self.store.installation
        if marker is not None and (installation is None or marker.installation != installation.id):
            return Problem(
                f"another rotator installation (instance {marker.instance}) manages it",
                "Use that installation, or give the application a key of its own. "
                f"{GONE_INSTALLATION_ADVICE}",
            )
        owner = self.store.customer_keys.get(key.hash) or (marker.target if marker else "")
        if "/" in owner:
            return Problem(
                f"it is the key of the customer {owner}", "Give the application a key of its own"
            )
        if owner in self.store.targets and self.store.targets[owner].ledger is not None:
            return Problem(
                f"rotator created it for {owner}, whose ledger does not have it",
                f"See `rotator status {owner}`",
            )
        if must_work and (defect := self.describe_defect(key.hash)):
            advice = "Give the application a working key first"
            if key.disabled and is_at_limit(key):
                # The condition matters, because `keys enable` also enables a key that was revoked.
                advice = (
                    "If `rotator keys` says that the key is disabled because of its limit, run "
                    f"`rotator keys enable {short_hash(key.hash)}` first. Otherwise, give the "
                    "application a working key"
                )
            return Problem(f"it {defect}", advice)
        return None


class KeyAssignments(Mutable):
    """The keys in the files, by their owner.

    Attributes:
        by_target: the matches of each existing target, by its name.
        by_new_key: the matches of each key that gets a new target, by its hash.
        takeovers: by target, the hash of the key in its file that becomes its served key.
    """

    by_target: dict[str, list[KeyMatch]] = field(default_factory=dict)
    by_new_key: dict[str, list[KeyMatch]] = field(default_factory=dict)
    takeovers: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def assign_keys(files: Sequence[KeyFile], inventory: Inventory, name: str | None) -> KeyAssignments:
    """Return the owner of each key that rotator is to replace, and warn about the other keys.

    Args:
        name: the target that the operator named, or None.

    Raises:
        ChangeRefusedError: a file has no key that rotator can manage, or its owner is ambiguous.
    """
    result = KeyAssignments()
    problems = list[str]()
    for file in files:
        try:
            _assign_file(file, inventory, name, result)
        except ChangeRefusedError as error:
            problems += error.problems[:-1]
    if problems:
        raise ChangeRefusedError(*problems)
    # One key makes one target, even if another of the files has the key too.
    for target, key_hash in result.takeovers.items():
        result.by_target.setdefault(target, []).extend(result.by_new_key.pop(key_hash, ()))
    return result


def _assign_file(
    file: KeyFile, inventory: Inventory, name: str | None, result: KeyAssignments
) -> None:
    """Add one file's keys to `result`."""
    targets = inventory.store.targets.values()
    listing = [
        target
        for target in targets
        if target.configured and find_same_file(file.path, target.configured.files)
    ]
    owned, new, skipped = _classify_matches(file, inventory, listing, name)
    if new or any(not inventory.describe_defect(match.key_hash) for _, match in owned):
        # The application uses a working key, so replacing an invalid one would hand out a live key.
        owned, invalid = _separate_invalid_old_keys(owned, inventory, listing)
        skipped += invalid
    problems = [(match.lines[0][0], problem) for match, problem in skipped[:_MAX_REPORTED_KEYS]]
    if not owned and not new:
        raise ChangeRefusedError(
            *(
                f"cannot add {file.path}: the key on line {line} is unusable, because "
                f"{format_key_problem(problem)}"
                for line, problem in problems
            )
        )
    result.warnings += [
        f"the key on line {line} of {file.path} is left alone, because {problem.cause}"
        for line, problem in problems
    ]
    for owner, match in owned:
        result.by_target.setdefault(owner.name, []).append(match)
    for match in new:
        result.by_new_key.setdefault(match.key_hash, []).append(match)
    present = {owner.name for owner, _ in owned}
    keyless = [target.name for target in listing if target.name not in present]
    if keyless and new:
        _assign_takeover(file.path, keyless, new, name, result)
    result.warnings += [
        f"{file.path} has no key of {target}: remove the file from that target's `files`"
        for target in keyless
        if target not in result.takeovers
    ]


def _classify_matches(
    file: KeyFile, inventory: Inventory, listing: list[StoredTarget], name: str | None
) -> tuple[_OwnedMatches, list[KeyMatch], _SkippedMatches]:
    """Return a file's keys that have an owner, those that can be imported, and the unusable ones.

    Of several owners, one in `listing` (which lists the file) is preferred, and then the named one.
    """
    owned: _OwnedMatches = []
    new: list[KeyMatch] = []
    skipped: _SkippedMatches = []
    for match in file.matches:
        if match.is_commented_out:
            skipped.append(
                (match, Problem("it is in a comment", "Name the file that sets the key"))
            )
        elif owners := inventory.find_owners(match.key_hash):
            owner = max(owners, key=lambda target: (target in listing, target.name == name))
            owned.append((owner, match))
        elif (key := inventory.keys.get(match.key_hash)) is None:
            is_reported = len(skipped) < _MAX_REPORTED_KEYS  # each description takes a request
            skipped.append(
                (match, inventory.describe_unlisted(match.key_hash) if is_reported else Problem(""))
            )
        elif problem := inventory.find_import_problem(key):
            skipped.append((match, problem))
        else:
            new.append(match)
    return owned, new, skipped


def _separate_invalid_old_keys(
    owned: _OwnedMatches, inventory: Inventory, listing: list[StoredTarget]
) -> tuple[_OwnedMatches, _SkippedMatches]:
    """Return the matches to keep, and the invalid old keys of targets that do not list the file."""
    kept: _OwnedMatches = []
    invalid: _SkippedMatches = []
    for owner, match in owned:
        defect = inventory.describe_defect(match.key_hash)
        if defect and match.key_hash != owner.served_key and owner not in listing:
            invalid.append((match, Problem(f"it is an old key of {owner.name}, and {defect}")))
        else:
            kept.append((owner, match))
    return kept, invalid


def _assign_takeover(
    path: str, keyless: list[str], new: list[KeyMatch], name: str | None, result: KeyAssignments
) -> None:
    """Make a file's new key the served key of the target that lists the file but has no key in it."""
    candidates = [name] if name in keyless else keyless
    target = candidates[0]
    key_hash = new[0].key_hash
    assert target is not None
    takeovers = {**result.takeovers, target: result.takeovers.get(target, key_hash)}
    is_contested = takeovers[target] != key_hash or len(set(takeovers.values())) < len(takeovers)
    if len(candidates) > 1 or len(new) > 1 or is_contested:
        raise ChangeRefusedError(
            f"cannot add {path}: it has no key of {format_names(keyless)}, and rotator cannot tell "
            "which key replaces which. Put one new key into the file at a time, and name its "
            "target with --name"
        )
    result.takeovers[target] = key_hash


def format_key_problem(problem: Problem) -> str:
    """Return why a key is unusable, with the advice as a sentence of its own."""
    return f"{problem.cause}. {problem.advice}" if problem.advice else problem.cause
