"""Proposing targets from the keys that a search found: their names and notes."""

import random
from datetime import UTC, datetime, timedelta

from rotator.config.parsers import parse_name as as_name
from rotator.core.keys.discovery import KeyLocation, propose_targets
from rotator.core.keys.installation import Installation
from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import IssuedKey

NOW = datetime(2026, 12, 23, tzinfo=UTC)
OURS = Installation(id="a" * 16, instance="prod")


def keys(*names: str, **other: object) -> dict[str, IssuedKey]:
    issued_keys = (IssuedKey(name, name, disabled=False, limit=5.0) for name in names)
    return {key.hash: key for key in issued_keys}


def proposed_names(*places: KeyLocation) -> list[str]:
    proposal = propose_targets(places, keys(*(location.key_hash for location in places)), None, NOW)
    return [target.name for target in proposal.targets]


def test_a_target_name_is_the_path_without_the_common_prefix() -> None:
    apps = [KeyLocation(f"secret/apps/{name}", "KEY", name) for name in ("billing", "search/prod")]
    assert proposed_names(*apps) == ["billing", "search-prod"]
    assert proposed_names(*apps, KeyLocation("team/billing", "KEY", "3")) == [
        "secret-billing",
        "search-prod",
        "team-billing",
    ]


def test_targets_in_one_secret_are_named_after_their_fields() -> None:
    places = [
        KeyLocation("secret/billing/openrouter", "KEY", "1"),
        KeyLocation("secret/chat/openrouter", "KEY", "2"),
        KeyLocation("secret/search", "KEY", "3"),
        KeyLocation("secret/two", "KEY_A", "4"),
        KeyLocation("secret/two", "KEY_B", "5"),
    ]
    assert proposed_names(*places) == [
        "billing-openrouter",
        "chat-openrouter",
        "search",
        "two-key-a",
        "two-key-b",
    ]


def test_names_are_valid_and_unique_for_any_path_and_in_any_order() -> None:
    rng = random.Random(5)
    letters = "aB/é-_.$ 漢\"'0" + "x" * 5
    for _ in range(300):
        places = [
            KeyLocation(f"m/{''.join(rng.choices(letters, k=rng.choice((1, 3, 90))))}", rng.choice("aAb"), str(number))
            for number in range(rng.randrange(1, 12))
        ]  # fmt: skip
        names = proposed_names(*places)
        assert len(set(names)) == len(
            {(location.secret, location.field, location.key_hash) for location in places}
        )
        assert [as_name(name) for name in names] == names
        assert proposed_names(*rng.sample(places, len(places))) == names


def test_keys_of_this_installation_keep_their_target_names() -> None:
    mine, other = (
        str(KeyMarker("prod", OURS.id, "billing", "1" * 16)),
        str(KeyMarker("x", "b" * 16, "y", "1" * 16)),
    )
    customer = str(KeyMarker("prod", OURS.id, "customers/acme", "1" * 16))
    places = [
        KeyLocation(f"secret/{number}", "KEY", key_hash)
        for number, key_hash in enumerate((mine, other, customer))
    ]
    proposal = propose_targets(places, keys(mine, other, customer), OURS, NOW)
    assert [(target.name, target.secret) for target in proposal.targets] == [
        ("billing", "secret/0")
    ]
    notes = " ".join(proposal.notes)
    assert (
        "secret/1, field KEY has a key that another rotator installation manages (instance x)"
        in notes
    )
    assert "secret/2, field KEY has the key of a customer" in notes


def test_disabled_expiring_and_auto_deleted_keys_get_a_note() -> None:
    def key(name: str, **other: object) -> IssuedKey:
        return IssuedKey(name, name, **{"disabled": False, "limit": 1.0, **other})  # type: ignore[arg-type]

    proposal = propose_targets(
        [
            KeyLocation(f"s/{name}", "K", name, deletion_time=NOW if name == "d" else None)
            for name in "abcd"
        ],
        {
            "a": key("a", disabled=True),
            "b": key("b", expires_at=NOW),
            "c": key("c", expires_at=NOW + timedelta(days=9), limit=None),
            "d": key("d"),
        },
        None,
        NOW,
    )
    assert proposal.notes == (
        "4 of the 4 keys of your account are in the secrets that were searched.",
        "1 of them has no spending limit; set one with `key` in the configuration.",
        "a: its key is disabled, so requests are rejected: `rotator rotate a` replaces it.",
        "b: its key has expired, so requests are rejected: `rotator rotate b` replaces it.",
        "c: its key expires on 1 January 2027, and its replacements will expire too.",
        "d: Vault deletes this version on 23 December 2026 (delete_version_after).",
    )
    assert [target.is_unlimited for target in proposal.targets] == [False, False, True, False]
