"""Generates a scenario from a seed: targets, policies, replicas, applications and faults.

The names of faults and conditions, and the text of `Injection.__str__`, seed random generators.
Changing them, or the order of random draws, changes what existing seeds reproduce.
"""

import random
from collections.abc import Iterator, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from typing import Any, Literal
from zoneinfo import ZoneInfo

from rotator.core.spending.key_rule import KeyRule
from rotator.core.target import (
    Blackout,
    DeadlineAction,
    DrainEvidence,
    DrainPolicy,
    HookInfo,
    KeySettings,
    OnDisabledAction,
    RotationPolicy,
    RotationWindow,
    SecretRef,
    Target,
)
from tests.support.engine.invariants import FIELD
from tests.support.fakes.applications import BEFORE_DISABLE, PUSH, RESTART
from tests.support.fakes.faults import Kind

STEPS = {
    "audit.append": 150,
    "openrouter.create": 4,
    "openrouter.get": 25,
    "openrouter.list": 12,
    "openrouter.whoami": 5,
    "openrouter.whoami_management": 1,
    "openrouter.disable": 3,
    "openrouter.enable": 1,
    "openrouter.delete": 3,
    "vault.members": 1,
    "vault.read": 25,
    "vault.metadata": 60,
    "vault.read_ledger": 60,
    "vault.list_ledgers": 5,
    "vault.write (secret.publish)": 3,
    "vault.write (secret.fence)": 1,
    "vault.write (secret.withdraw)": 1,
    "vault.write_ledger (create)": 1,
    "vault.write_ledger (claim)": 9,
    "vault.write_ledger (promote)": 3,
    "vault.write_ledger (look)": 5,
    "vault.write_ledger (disabled)": 3,
    "vault.write_ledger (removed)": 3,
    "vault.write_ledger (take_over)": 1,
    "vault.write_ledger (abandon)": 1,
    "vault.write_ledger (renew_claim)": 1,
    "vault.write_ledger (drop_claim)": 1,
    "vault.write_ledger (retire_keys)": 1,
    "vault.write_ledger (value_seen)": 1,
    "vault.write_ledger (failure)": 1,
    "vault.write_ledger (retire)": 1,
    "vault.write_ledger (hold)": 1,
    "vault.write_ledger (paused)": 1,
}
"""The rows of the coverage table: each port call, with its approximate count in a short run.

Writes are distinguished by what they write. Consecutive seeds aim at consecutive cells.
"""

DELIVERY_STEPS = {
    "files.inspect": 60,
    "files.replace": 3,
    "hook.restart": 3,
    "hook.push": 3,
    "hook.before_disable": 2,
    "vault.write_ledger (announced)": 3,
    "vault.write_ledger (deliver_again)": 1,
    "vault.write_ledger (delivery)": 2,
}
"""The further rows of the coverage table, which only runs with `files` or hooks reach."""

RULE_STEPS = {
    "audit.append (rule)": 80,
    "openrouter.get (rule)": 20,
    "openrouter.limit (rule)": 4,
    "openrouter.disable (rule)": 4,
    "openrouter.enable (rule)": 2,
    "vault.list_ledgers (rule)": 8,
    "vault.read (rule)": 12,
    "vault.read_ledger (rule)": 200,
    "vault.write_ledger (rule)": 30,
}
"""The calls of the rule for unmanaged keys and of revocations, which are not in the coverage table.

They are counted apart, so that they do not take the faults that aim at the other steps.
"""

RARE_STEPS = tuple(step for step, frequency in STEPS.items() if frequency <= 9)
"""The infrequent steps, which are those where a fault can do the most damage."""

WRITE_CALLS = frozenset(
    {
        "openrouter.create",
        "openrouter.disable",
        "openrouter.enable",
        "openrouter.limit",
        "openrouter.delete",
        "vault.write",
        "vault.write_ledger",
    }
)

EXTRA_FAULTS = ("malformed", "cut", "unsaid", "daily", "stale", "not_there", "conflict")
"""Single-call faults that only the simulator has. Each is modeled as the adapters report it.

* malformed: HTML or truncated JSON. The outcome of a write is unknown.
* cut: a truncated 4xx response. The call had no effect, but the caller cannot know that.
* unsaid: a 429 without ``Retry-After``.
* daily: a 429 that lasts until 00:00 UTC.
* stale: data that is a few seconds old.
* not_there: a spurious 404.
* conflict: another client writes just before the write.
"""

FAULTS = (*map(str, Kind), *EXTRA_FAULTS)

_ERRORS = frozenset(map(str, (Kind.LIMITED, Kind.REFUSED, Kind.FORBIDDEN, Kind.UNAUTHORISED)))
_UNKNOWNS = frozenset(map(str, (Kind.UNSETTLED, Kind.NO_EFFECT_LOST)))
_DELAYS = frozenset(map(str, (Kind.LATE, Kind.VERY_LATE)))
_LOCAL_FAULTS = frozenset(
    map(str, (Kind.DIE_BEFORE, Kind.DIE_AFTER, Kind.ERROR, Kind.SLOW, Kind.SLOW_AFTER))
)
_EXTRA_FAULT_CALLS = {
    "daily": "openrouter.",
    "stale": "openrouter.get openrouter.list vault.read vault.metadata vault.read_ledger",
    "not_there": "openrouter.get openrouter.disable openrouter.enable openrouter.delete "
    "openrouter.whoami",
    "conflict": "vault.write vault.write_ledger",
}


def is_applicable(step: str, fault: str) -> bool:
    """Return whether a fault can occur at a step, and differs there from all other faults."""
    call = step.split(" ", maxsplit=1)[0]
    if call == "audit.append":
        return fault not in _ERRORS | _DELAYS | {*EXTRA_FAULTS} | {Kind.UNSETTLED}
    if call.startswith(("files.", "hook.")):  # their adapters report all errors alike
        is_lost = fault == Kind.ANSWER_LOST and call != "files.inspect"
        return fault in _LOCAL_FAULTS or is_lost or (fault in _DELAYS and call.startswith("hook."))
    if fault in _DELAYS:
        return call in WRITE_CALLS
    if call not in WRITE_CALLS and fault in _UNKNOWNS:
        return False
    if fault == "daily":
        return call.startswith("openrouter.")
    if step.endswith(("(create)", "(delivery)")) and fault == "conflict":  # no ledger to rewrite
        return False
    return call in _EXTRA_FAULT_CALLS[fault].split() if fault in _EXTRA_FAULT_CALLS else True


CELLS = tuple((step, fault) for step in STEPS for fault in FAULTS if is_applicable(step, fault))
"""The cells of the coverage table."""

DELIVERY_CELLS = tuple(
    (step, fault) for step in DELIVERY_STEPS for fault in FAULTS if is_applicable(step, fault)
)

PREREQUISITES: dict[str, tuple[tuple[Literal["fault", "weather", "hand"], str, str], ...]] = {
    "openrouter.enable": (("hand", "paste_back", "vault.write_ledger (disabled)"),),
    "openrouter.whoami_management": (("fault", Kind.FORBIDDEN, "openrouter.create"),),
    "vault.write (secret.fence)": (("fault", Kind.DIE_AFTER, "openrouter.create"),),
    "vault.members": (("hand", "suspend_target", "vault.write_ledger (claim)"),),
    "vault.write (secret.withdraw)": (("hand", "end_target", "vault.write_ledger (claim)"),),
    "vault.write_ledger (take_over)": (("fault", Kind.UNSETTLED, "openrouter.create"),),
    "vault.write_ledger (abandon)": (("fault", Kind.NO_EFFECT_LOST, "openrouter.create"),),
    "vault.write_ledger (renew_claim)": (("hand", "other_field", "openrouter.whoami"),),
    "vault.write_ledger (retire_keys)": (
        ("hand", "rewrite_secret", "vault.write (secret.publish)"),
        ("fault", Kind.NO_EFFECT_LOST, "vault.write (secret.publish)"),
    ),
    "vault.write_ledger (drop_claim)": (("fault", Kind.REFUSED, "openrouter.disable"),),
    "vault.write_ledger (value_seen)": (("hand", "paste_back", "vault.write_ledger (disabled)"),),
    "vault.write_ledger (failure)": (("fault", Kind.ERROR, "openrouter.get"),),
    "vault.write_ledger (hold)": (("hand", "hold", "vault.write_ledger (promote)"),),
    "vault.write_ledger (retire)": (
        ("hand", "retire", "openrouter.disable"),
        ("hand", "retire", "vault.write_ledger (disabled)"),
    ),
    "vault.write_ledger (deliver_again)": (("hand", "deliver", "openrouter.disable"),),
    "vault.write_ledger (delivery)": (("fault", Kind.ERROR, "hook.restart"),),
    "vault.write_ledger (paused)": (("hand", "suspend_target", "vault.write_ledger (claim)"),),
}
"""For steps that a fault-free run never reaches, the injections that lead to them."""

PREFERRED_STEPS = {
    "new_keys_lag": ("openrouter.create",),
    "new_keys_refused": ("openrouter.create",),
    "nobody_let_in": ("openrouter.create", "openrouter.whoami"),
    "list_fails": ("openrouter.list",),
    "stale_account": ("openrouter.list", "openrouter.get", "openrouter.disable"),
    "404": ("openrouter.list", "openrouter.get"),
    "403_writes": ("openrouter.create", "openrouter.disable", "openrouter.delete"),
    "429": ("openrouter.create", "openrouter.disable"),
    "429_long": ("openrouter.create", "openrouter.disable"),
    "429_unsaid": ("openrouter.create", "openrouter.disable"),
    "stale_reads": ("vault.write (secret.publish)", "vault.write_ledger (claim)"),
    "paste_back": (
        "openrouter.disable",
        "openrouter.delete",
        "vault.write_ledger (disabled)",
        "vault.write_ledger (claim)",
    ),
    "enable_old": ("openrouter.delete", "vault.write_ledger (disabled)"),
    "other_field": ("openrouter.whoami", "vault.write (secret.publish)"),
    "rewrite_secret": ("openrouter.whoami", "vault.write (secret.publish)"),
    "ledger_rewritten": ("openrouter.create", "vault.write_ledger (claim)"),
    "rollback": ("vault.write_ledger (promote)", "vault.write_ledger (disabled)"),
    "spend": ("openrouter.create", "vault.write_ledger (promote)"),
    "suspend": ("openrouter.create", "openrouter.disable", "vault.write_ledger (claim)"),
    "suspend_target": ("openrouter.create", "openrouter.enable", "vault.write (secret.publish)"),
    "end_target": ("openrouter.create", "openrouter.disable", "vault.write_ledger (promote)"),
}
"""The steps at which certain degradations and operator actions matter most."""

DEGRADATIONS = (
    "401",
    "403",
    "403_writes",
    "404",
    "429",
    "429_long",
    "429_unsaid",
    "429_daily",
    "openrouter_down",
    "list_fails",
    "stale_account",
    "nobody_let_in",
    "new_keys_lag",
    "new_keys_refused",
    "vault_sealed",
    "vault_standby",
    "vault_read_only",
    "vault_forbids",
    "audit_down",
    "stale_reads",
)
"""Service degradations, which affect every call for a period of time."""


OPERATOR_ACTIONS = (
    "paste_back",
    "paste_foreign",
    "paste_console_key",
    "share_key",
    "other_field",
    "rewrite_secret",
    "remove_field",
    "delete_secret",
    "recreate_secret",
    "recreate_same_version",
    "recreate_higher",
    "disable_served",
    "disable_old",
    "enable_old",
    "delete_served",
    "delete_old",
    "rename_key",
    "spend",
    "ledger_deleted",
    "ledger_rolled_back",
    "ledger_corrupted",
    "ledger_rewritten",
    "rotate",
    "rotate_all",
    "compromised",
    "leaked",
    "overwrite_foreign",
    "rollback",
    "hold",
    "release",
    "retire",
    "kill",
    "suspend",
    "remove_target",
    "add_target",
    "change_policy",
    "suspend_target",
    "end_target",
)
"""The actions that `tests.simulation.operator_actions` implements."""


FREQUENT_ACTIONS = (
    "paste_back",
    "paste_back",
    "other_field",
    "other_field",
    "rotate",
    "rollback",
    "kill",
)
"""Operator actions that are drawn more often than the others."""

LEAK_ACTIONS = (
    "compromised",
    "leaked",
    "paste_back",
    "paste_back",
    "enable_old",
    "suspend_target",
    "rollback",
    "disable_served",
)
SHARING_ACTIONS = (
    "share_key",
    "share_key",
    "share_key",
    "rotate",
    "rotate",
    "compromised",
    "leaked",
    "paste_back",
    "rollback",
    "remove_target",
    "add_target",
    "delete_served",
    "suspend_target",
)
RECURRING_ACTIONS = {0: LEAK_ACTIONS, 4: SHARING_ACTIONS}
"""Actions that recur throughout a run, by seed modulo 8: keys leak and return, or are shared."""

CLOCK_CHANGES = ("step", "restart")
"""Clock changes: while the process runs, or together with a restart."""

CONDITIONS = (
    *(("weather", name) for name in DEGRADATIONS),
    *(("hand", name) for name in OPERATOR_ACTIONS),
    *(("clock", name) for name in CLOCK_CHANGES),
)
"""All injections other than single-call faults. Consecutive seeds include consecutive entries."""

DELIVERY_DEGRADATIONS = ("hooks_fail", "hooks_slow", "files_read_only")

DELIVERY_ACTIONS = (
    "deliver",
    "run_without_target",
    "deploy_old_key",
    "deploy_on_restart",
    "hide_file",
)
"""The actions that `tests.simulation.deliveries` implements."""

DELIVERY_CONDITIONS = (
    *(("weather", name) for name in DELIVERY_DEGRADATIONS),
    *(("hand", name) for name in DELIVERY_ACTIONS),
)

_RIVAL_ACTIONS = ("rotate", "rollback", "leaked", "compromised", "paste_back", "deliver", "kill")
"""The actions that can overtake a delivery."""

_SETUPS = (
    (1, ()),
    (1, (RESTART,)),
    (2, (RESTART,)),
    (0, (PUSH,)),
    (0, (PUSH, RESTART)),
    (1, (PUSH, RESTART)),
    (2, (RESTART, PUSH)),
)
"""The ways to deliver a target's key: the number of its files, and its `published` hooks."""

RULE_ACTIONS = (
    "revoke_unmanaged",
    "paste_unmanaged",
    "raise_limit",
    "enable_unmanaged",
    "change_rule",
)
"""The actions that `tests.simulation.key_rule` implements."""

VAULT_ACTIONS = ("undo_rotations", "sync_dead_key", "move_mount")
"""The actions that `tests.simulation.vault_changes` implements."""

ALL_STEPS = STEPS | DELIVERY_STEPS
ALL_CELLS = CELLS + DELIVERY_CELLS
ALL_CONDITIONS = (
    CONDITIONS
    + DELIVERY_CONDITIONS
    + tuple(("hand", name) for name in (*RULE_ACTIONS, *VAULT_ACTIONS, "revoke_target"))
    + (("effect", "last_key_deleted"),)
)

DURATIONS = (3, 5, 30, 120, 200, 240, 290, 310, 600, 1800, 3600, 18000)
_PERMANENT = (0, 0, 0, 0)
"""A duration of 0 means permanent. It is repeated to make it more likely to be drawn."""

_DURATIONS_BY_ACTION = {
    "suspend": (18000, 40000, 90000),
    "suspend_target": DURATIONS + _PERMANENT,
    "end_target": DURATIONS + _PERMANENT,
}
CLOCK_STEPS = (3600, -3600, 86400, -86400, 240, -240, 7200, 400, -400)
STARTS = (
    datetime(2026, 3, 1, 12, tzinfo=UTC),
    datetime(2026, 3, 28, 18, tzinfo=UTC),
    datetime(2026, 10, 24, 19, 30, tzinfo=UTC),
    datetime(2026, 3, 7, 23, tzinfo=UTC),
    datetime(2026, 12, 31, 9, tzinfo=UTC),
)
ZONES = ("UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe")
EVERY_DAY = frozenset(range(7))
_EXPIRY_MARGIN = timedelta(hours=30)
"""Ensures that a key is rotated before it expires, even if all replicas are down for a day."""


@dataclass(frozen=True, slots=True)
class Injection:
    """One event that the simulator injects into a run.

    Attributes:
        category: "fault" for a single-call fault, "weather" for a service degradation, "hand" for
            an operator action, or "clock" for a clock change.
        name: which fault, degradation, action or clock change.
        call: the step before which it happens, or "" for any call.
        number: at which occurrence of that step, starting at 1.
        seconds: its duration, delay or clock offset.
        target: the index of the affected target.
        replica: the index of the affected replica.
    """

    category: Literal["fault", "weather", "hand", "clock"]
    name: str
    call: str
    number: int
    seconds: float = 0.0
    target: int = 0
    replica: int = 0

    def __str__(self) -> str:
        where = f"before {self.call or 'call'} number {self.number}"
        extra = f" {self.seconds:g} s" if self.seconds else ""
        return f"{self.category} {self.name}{extra} {where} (target {self.target})"


@dataclass(frozen=True, slots=True)
class Scenario:
    """The input of one simulation run.

    Attributes:
        seed: the seed that generated the scenario.
        start: the true time at which the run begins.
        targets: the configured targets.
        caches: for each target, how long its applications keep using a value that they have read.
        skews: for each replica, the offset of its clock in seconds.
        files: for each replica, the indexes of the targets in its configuration file.
        resync: the resync interval in seconds.
        claim_timeout: how long a claim is valid.
        duration: the seconds during which faults are injected.
        injections: the faults, degradations, operator actions and clock changes.
        hooks: each target's hooks, by its name.
        rule: the first rule for unmanaged keys, or None.
        is_measured: whether OpenRouter has the delays of `measured_profile`.
    """

    seed: int
    start: datetime
    targets: tuple[Target, ...]
    caches: tuple[timedelta, ...]
    skews: tuple[float, ...]
    files: tuple[frozenset[int], ...]
    resync: float
    claim_timeout: timedelta
    duration: float
    injections: tuple[Injection, ...]
    hooks: Mapping[str, tuple[HookInfo, ...]] = field(default_factory=dict)
    rule: KeyRule | None = None
    is_measured: bool = False

    @property
    def last_used_is_frozen(self) -> bool:
        """Whether OpenRouter stops updating `last_used_at`, so that only spending shows use."""
        return self.seed % 5 == 2

    def without(self, indexes: frozenset[int]) -> Scenario:
        """Return the same scenario without the injections at the given indexes."""
        kept = tuple(
            injection for index, injection in enumerate(self.injections) if index not in indexes
        )
        return replace(self, injections=kept)


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario for a seed."""
    rng = random.Random(f"{seed}/scenario")
    start = rng.choice(STARTS)
    replicas = rng.choice((1, 1, 1, 2, 2, 3))
    count = rng.choice((1, 1, 1, 1, 2, 2, 3))
    if shares_keys := RECURRING_ACTIONS.get(seed % 8) is SHARING_ACTIONS:
        replicas, count = max(replicas, 2), max(count, 2)
    shared = random_policy(rng, start)
    targets = []
    for number in range(count):
        policy = shared if rng.random() < 0.5 else random_policy(rng, start)
        targets.append(_target(rng, number, policy))
    caches = tuple(_cache(rng, target.policy) for target in targets)
    periods = max(_period(target.policy) for target in targets)
    duration = (3.2 if count == 1 else 2.4) * periods.total_seconds()
    skews = tuple(rng.choice((0.0, 0.0, 2.0, -30.0, 150.0, -149.0)) for _ in range(replicas))
    injections = _injections(rng, seed, count, replicas)
    files = (frozenset(range(count)),) * replicas
    if shares_keys:
        files = random.Random(f"{seed}/files").choice((files, _two_files(count, replicas)))
    resync = rng.choice((3600.0, 7200.0, 10800.0))
    timeout = timedelta(seconds=rng.choice((120, 300)))
    scenario = Scenario(
        seed,
        start,
        tuple(targets),
        caches,
        skews,
        files,
        resync,
        timeout,
        duration,
        tuple(injections),
        is_measured=random.Random(f"{seed}/provider").random() < 0.5,
    )
    scenario = _add_delivery(scenario) if has_delivery(seed) else scenario
    scenario = _add_rule(scenario) if has_rule(seed) else scenario
    return _add_vault_change(scenario)


_VAULT_ACTIONS_BY_SEED = {
    5: ("undo_rotations",),
    9: ("undo_rotations",),
    7: ("move_mount",),
    13: ("move_mount",),
    14: ("undo_rotations", "move_mount"),
    8: ("sync_dead_key",),
}
"""By seed modulo 17, what another team does in Vault."""


def _add_vault_change(scenario: Scenario) -> Scenario:
    """Return the scenario with the seed's writer that undoes rotations, or its moved mount."""
    rng = random.Random(f"{scenario.seed}/vault")
    count = len(scenario.targets)
    injections = []
    for name in _VAULT_ACTIONS_BY_SEED.get(scenario.seed % 17, ()):
        # The writer needs time for two rotations. A move matters most while there is an old key.
        step = rng.choice(("vault.write_ledger (promote)", "vault.write_ledger (disabled)"))
        step, number = (step, rng.randint(1, 3 * count)) if name == "move_mount" else ("", 1)
        seconds = rng.choice(DURATIONS[:-2])
        injections.append(Injection("hand", name, step, number, seconds, rng.randrange(count)))
    return replace(scenario, injections=(*scenario.injections, *injections))


def has_rule(seed: int) -> bool:
    """Return whether a seed runs the rule for unmanaged keys. Three of 13 seeds do."""
    return seed % 13 in (4, 6, 8)


def _add_rule(scenario: Scenario) -> Scenario:
    """Return the scenario with the rule, a reset, and injections that aim at the rule's steps."""
    rng = random.Random(f"{scenario.seed}/rule")
    changes = [step for step, frequency in RULE_STEPS.items() if frequency <= 4]
    injections = []

    def add(category: Any, name: str, step: str, number: int) -> None:
        target = rng.randrange(len(scenario.targets))
        injections.append(Injection(category, name, step, number, rng.choice(DURATIONS), target))

    def add_fault(step: str, number: int) -> None:
        faults = [fault for fault in FAULTS if is_applicable(step, fault)]
        add("fault", rng.choice(faults), step, number)

    def choose_call() -> tuple[str, int]:
        step = rng.choice(changes if rng.random() < 0.5 else tuple(RULE_STEPS))
        return step, rng.randint(1, RULE_STEPS[step])

    for _ in range(rng.choice((1, 3, 6))):
        add_fault(*choose_call())
    for name in rng.choices(("revoke_unmanaged", *RULE_ACTIONS), k=rng.choice((1, 2, 4))):
        # An operator acts during a call, which a fault often delays or interrupts.
        call = choose_call()
        add("hand", name, *call)
        if rng.random() < 0.5:
            add_fault(*call)
    return replace(
        scenario,
        start=scenario.start.replace(hour=20),
        rule=KeyRule(50.0, "daily", disables=True),
        injections=(*scenario.injections, *injections),
    )


def has_delivery(seed: int) -> bool:
    """Return whether a seed's targets have `files` or hooks. Three of seven seeds do."""
    return seed % 7 in (2, 3, 4)


def _has_step(setup: tuple[int, tuple[HookInfo, ...]], step: str) -> bool:
    """Return whether a target with one of `_SETUPS` reaches one of `DELIVERY_STEPS`."""
    file_count, hooks = setup
    if step == "hook.push":
        return PUSH in hooks
    if step in ("hook.restart", "vault.write_ledger (delivery)"):
        return RESTART in hooks
    return file_count > 0 or not step.startswith("files.")


def _add_delivery(scenario: Scenario) -> Scenario:
    """Return the scenario with files and hooks, and with injections that aim at their steps."""
    rng = random.Random(f"{scenario.seed}/delivery")
    aimed, fault = DELIVERY_CELLS[scenario.seed % len(DELIVERY_CELLS)]
    targets = []
    hooks = {}
    for target in scenario.targets:
        # The first target must reach the step that the seed aims at.
        setups = [setup for setup in _SETUPS if targets or _has_step(setup, aimed)]
        file_count, published = rng.choice(setups)
        files = tuple(f"/{target.name}/{number}.env" for number in range(file_count))
        targets.append(replace(target, files=files))
        has_check = aimed == "hook.before_disable" or rng.random() < 0.2
        hooks[target.name] = (*published, BEFORE_DISABLE) if has_check else published
    injections = _fault(rng, aimed, fault, rng.randint(1, DELIVERY_STEPS[aimed]))
    points = (*DELIVERY_STEPS, "openrouter.disable", "vault.write_ledger (promote)")

    def add(category: Any, name: str, step: str, number: int) -> None:
        target = rng.randrange(len(targets))
        seconds = rng.choice(DURATIONS[2:])
        injections.append(Injection(category, name, step, number, seconds, target))

    for category, name in rng.choices(DELIVERY_CONDITIONS, k=rng.choice((1, 2, 4))):
        step = rng.choice(points)
        add(category, name, step, rng.randint(1, ALL_STEPS[step]))
    for name in rng.choices(_RIVAL_ACTIONS, k=rng.choice((0, 1, 2))):
        # A rival acts during a step, which is usually slow enough to be overtaken.
        step = rng.choice(("files.replace", "hook.restart", "hook.push"))
        number = rng.randint(1, DELIVERY_STEPS[step])
        add("hand", name, step, number)
        if rng.random() < 0.7:
            add("fault", Kind.SLOW, step, number)
    return replace(
        scenario,
        targets=tuple(targets),
        hooks=hooks,
        injections=(*scenario.injections, *injections),
    )


def _period(policy: RotationPolicy) -> timedelta:
    return policy.every or timedelta(hours=6)


def random_policy(rng: random.Random, start: datetime) -> RotationPolicy:
    """Return a random policy with short waiting periods."""
    minute = timedelta(minutes=1)
    quiet = rng.choice((4, 10, 20)) * minute
    drain = DrainPolicy(
        quiet_for=quiet,
        deadline=rng.choice((30, 90)) * minute,
        then=rng.choice(tuple(DeadlineAction)),
        evidence=rng.choice(
            (DrainEvidence.LAST_USED, DrainEvidence.LAST_USED, DrainEvidence.USAGE)
        ),
    )
    policy = RotationPolicy(
        every=rng.choice((180, 240, 360)) * minute,
        grace=rng.choice((1, 10, 45)) * minute,
        drain=drain,
        quarantine=rng.choice((1, 20, 60)) * minute,
        on_disabled=rng.choice(tuple(OnDisabledAction)),
        jitter=rng.choice((0, 0, 20)) * minute,
        timezone=ZoneInfo(rng.choice(ZONES)),
        min_age=rng.choice((10, 60)) * minute,
    )
    if rng.random() < 0.25:
        cron = rng.choice(("0 */4 * * *", "30 1-23/5 * * *", "15 2,3,11,19 * * *"))
        policy = replace(policy, every=None, cron=cron)
    if rng.random() < 0.25:
        begins = rng.choice((0, 300, 1320))
        window = RotationWindow(EVERY_DAY, begins, (begins + rng.choice((480, 720))) % 1440)
        policy = replace(policy, windows=(window,))
    if rng.random() < 0.1:
        day: date = (start + timedelta(days=1)).date()
        policy = replace(policy, blackouts=(Blackout(day, day),))
    if rng.random() < 0.2:
        policy = replace(policy, max_age=timedelta(hours=rng.choice((7, 9))))
    return policy


def _target(rng: random.Random, number: int, policy: RotationPolicy) -> Target:
    key = rng.choice(
        (
            KeySettings(),
            KeySettings(limit=50.0, limit_reset="daily"),
            KeySettings(limit=20.0),
            KeySettings(expires_in=_EXPIRY_MARGIN + _period(policy) + policy.grace),
        )
    )
    return Target(f"app{number}", SecretRef(f"secret/app{number}", FIELD), policy, key)


def _cache(rng: random.Random, policy: RotationPolicy) -> timedelta:
    """Return how long applications cache a key: within or beyond the grace period."""
    grace = policy.grace
    deadline = policy.drain.deadline
    return rng.choice((timedelta(), grace / 2, grace / 2, grace * 2, grace + deadline * 2))


def _injections(rng: random.Random, seed: int, targets: int, replicas: int) -> list[Injection]:
    """Return a seed's injections: the cell and the condition that it aims at, and random others."""
    aimed, fault = CELLS[seed % len(CELLS)]
    frequency = STEPS[aimed]
    number = rng.randint(1, frequency if frequency > 9 else min(2, frequency))
    injections = _fault(rng, aimed, fault, number)
    for _ in range(rng.choice((0, 1, 2, 3, 4))):
        step = rng.choice(RARE_STEPS) if rng.random() < 0.5 else rng.choice(tuple(STEPS))
        fault = rng.choice([candidate for candidate in FAULTS if is_applicable(step, candidate)])
        injections += _fault(rng, step, fault, rng.randint(1, STEPS[step]))
    conditions = [CONDITIONS[seed % len(CONDITIONS)]]
    for _ in range(rng.choice((0, 0, 1, 1, 2, 3))):
        drawn = rng.random()
        if drawn < 0.25:
            conditions.append(("weather", rng.choice(DEGRADATIONS)))
        elif drawn < 0.95:
            conditions.append(("hand", rng.choice(OPERATOR_ACTIONS + FREQUENT_ACTIONS)))
        else:
            conditions.append(("clock", rng.choice(CLOCK_CHANGES)))
    if ("hand", "add_target") in conditions:
        conditions.append(("hand", "remove_target"))
    for category, name in conditions:
        injections.append(
            _condition(rng, category, name, rng.randrange(targets), rng.randrange(replicas))
        )
    rng.shuffle(injections)
    return [*injections, *_recurring_actions(seed, targets), *_revocation(seed, targets)]


def _revocation(seed: int, targets: int) -> Iterator[Injection]:
    """Yield `remove --revoke` for every fifth seed. The target returns after the given seconds."""
    if seed % 5 == 3:
        rng = random.Random(f"{seed}/revocation")
        number, seconds = rng.randint(20, 300), rng.choice((600, 3600, 7200, 18000))
        yield Injection("hand", "revoke_target", "", number, seconds, rng.randrange(targets))


def _recurring_actions(seed: int, targets: int) -> Iterator[Injection]:
    """Yield the seed's recurring operator actions, if it has any."""
    rng, actions = random.Random(f"{seed}/habits"), RECURRING_ACTIONS.get(seed % 8, ())
    for _ in range(12 if actions else 0):
        name, number, seconds = (
            rng.choice(actions),
            rng.randint(20, 600),
            rng.choice(DURATIONS[:-1]),
        )
        yield Injection("hand", name, "", number, seconds, rng.randrange(targets))


def _two_files(targets: int, replicas: int) -> tuple[frozenset[int], ...]:
    """Give the first replica a different configuration file from the others, with shared state."""
    return (frozenset({0}), *(frozenset(range(1, targets)),) * (replicas - 1))


def _condition(
    rng: random.Random, category: str, name: str, target: int, replica: int
) -> Injection:
    call, number = _injection_point(rng, name)
    match category:
        case "weather":
            seconds = rng.choice((10, 60, 300, 900, 3600 if name.startswith("429") else 900))
            return Injection("weather", name, call, number, seconds)
        case "clock":
            return Injection("clock", name, call, number, rng.choice(CLOCK_STEPS), 0, replica)
        case _:
            durations = _DURATIONS_BY_ACTION.get(name, DURATIONS)
            return Injection("hand", name, call, number, rng.choice(durations), target, replica)


def _injection_point(rng: random.Random, name: str = "") -> tuple[str, int]:
    """Return a random step and occurrence at which to inject a condition."""
    if name in PREFERRED_STEPS and rng.random() < 0.7:
        call = rng.choice(PREFERRED_STEPS[name])
        return call, rng.randint(1, STEPS[call])
    drawn = rng.random()
    if drawn < 0.3:
        return "", rng.randint(1, 400)
    call = rng.choice(tuple(STEPS) if drawn < 0.5 else RARE_STEPS)
    return call, rng.randint(1, STEPS[call])


def _fault(rng: random.Random, step: str, fault: str, number: int) -> list[Injection]:
    """Return a single-call fault, and the injections that are needed to reach its step."""
    injections = [Injection("fault", fault, step, number, rng.choice(DURATIONS))]
    occurrence = rng.choice((1, 2, 2))
    for category, name, where in PREREQUISITES.get(step, ()):
        durations = _PERMANENT if name in ("suspend_target", "end_target") else DURATIONS[:-1]
        injections.append(Injection(category, name, where, occurrence, rng.choice(durations)))
    return injections
