"""The shipped systemd units, and the settings that they share."""

from pathlib import Path

from tests.support.paths import ROOT

UNITS = ROOT / "deploy" / "systemd"
SERVICES = sorted(UNITS.glob("*.service"))

SHARED_MARKER = "# --- The following settings are the same in all of rotator's services. ---\n"


def shared_settings(path: Path) -> str:
    text = path.read_text(encoding="utf-8").partition(SHARED_MARKER)[2]
    return text.partition("\n[Install]")[0].strip()
