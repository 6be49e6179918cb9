"""Deciding which unknown key fields count as settings that a rotation would lose."""

import pytest

from rotator.adapters.openrouter.attachments import uses_key_name
from rotator.adapters.openrouter.keys import KeyParser
from rotator.core.keys.model import find_lost_settings
from rotator.core.target import KeyTag

KEY = {"hash": "a" * 64, "disabled": False}


@pytest.mark.parametrize(
    ("name", "old", "new", "is_lost"),
    [
        ("allowed_ips", ["192.0.2.1"], [], True),
        ("preset_id", "p-1", None, True),
        ("requests_per_minute", 60, None, True),
        ("max_request_count", 60, None, True),
        ("require_zdr", True, False, True),
        ("allow_training", False, True, True),
        ("routing", {"only": ["a"], "sort": None}, {"only": [], "sort": None}, True),
        ("tags", [{"key": "team", "value": None}], [], True),
        ("require_zdr", False, None, False),
        ("allowed_ips", None, ["192.0.2.1"], False),
        ("id", "k-1", "k-2", False),
        ("requests", 500, 0, False),
        ("request_count", 500, None, False),
        ("usage_yearly", 1.5, None, False),
        ("last_model", "a/b", None, False),
        ("has_been_used", True, False, False),
        ("rotated_at", 1_800_000_000, None, False),
        ("seen", "2026-01-01T00:00:00Z", None, False),
        ("\x1b[2J", "x", None, False),
    ],
)
def test_settings_are_distinguished_from_counters_timestamps_and_ids(
    name: str, old: object, new: object, is_lost: bool
) -> None:
    reader = KeyParser()
    lost = find_lost_settings(
        reader.parse_key_entry({**KEY, name: old}), reader.parse_key_entry({**KEY, name: new})
    )
    assert lost == ({name} if is_lost else set())


def test_malformed_tags_are_skipped() -> None:
    tags = [7, {"key": ""}, {"key": "a", "value": 3}, {"key": "team", "value": "x", "color": "red"}]
    assert KeyParser().parse_key_entry({**KEY, "tags": tags}).tags == (KeyTag("team", "x"),)
    assert KeyParser().parse_key_entry({**KEY, "tags": "team"}).tags == ()


def test_an_s3_path_with_the_key_name_counts_unless_the_destination_is_disabled() -> None:
    destination = {"config": {"pathTemplate": "{prefix}/{apiKeyName}"}, "filter_rules": "odd"}
    assert uses_key_name(destination)
    assert not uses_key_name({**destination, "enabled": False})
