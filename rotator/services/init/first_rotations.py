"""Forecasts the first rotation of each key that `init` has found."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from rotator.config import load
from rotator.config.schema import get_explicit_adopt_over
from rotator.core.keys.discovery import ProposedTarget
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.planner.forecast import forecast_next_rotation
from rotator.services.common.clock import current_time


class FirstRotation(NamedTuple):
    due_at: datetime
    target: str
    key: IssuedKey


def forecast_first_rotations(file: Path, targets: Iterable[ProposedTarget]) -> list[FirstRotation]:
    """Return the rotations that follow if rotator starts now with this file, the earliest first.

    A shared or invalid key is left out, because only an operator replaces it.
    """
    config = load(file, forgiving=True)
    now = current_time()
    keys = {target.name: target.key for target in targets if target.key is not None}
    users = Counter(key.hash for key in keys.values())
    rotations = [
        FirstRotation(due_at, target.name, key)
        for target in config.targets
        if (key := keys.get(target.name)) and users[key.hash] == 1
        if find_invalid_reason(key, now) is None
        if (
            due_at := forecast_next_rotation(
                target, None, key, now, get_explicit_adopt_over(config.daemon)
            )
        )
    ]
    return sorted(rotations, key=lambda rotation: (rotation.due_at, rotation.target))
