"""docs/customers.md: its configuration loads, and its commands work in sequence."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from rotator.sandbox.__main__ import SETTINGS

from tests.integration.daemon.test_customers import GROUP
from tests.support.paths import ROOT
from tests.support.stand import CALM, Stand

PAGE = (ROOT / "docs" / "customers.md").read_text(encoding="utf-8")


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)


def commands() -> list[list[str]]:
    lines = "\n".join(blocks("sh")).splitlines()
    return [
        shlex.split(line.partition(" | ")[0], comments=True)[1:]
        for line in lines
        if line.startswith("rotator ")
    ]


def test_each_command_works_with_the_configuration_of_the_page(stand: Stand) -> None:
    stand.write([], policy=CALM, more="\n".join(blocks("toml")))
    for name in ("beta", "gamma"):
        assert stand.call("member", "add", name).exit_code == 0
    (sample,) = blocks("csv")
    (stand.folder / "customers.csv").write_text(sample, encoding="utf-8")
    told = []
    for shown in commands():
        if "--month" in shown:
            continue  # there are no figures of a month in which nothing ran
        words = [str(stand.folder / each) if each.endswith(".csv") else each for each in shown]
        result = stand.call(*words)
        assert result.exit_code == 0, (words, result.output)
        told.append(" ".join(result.output.split()))
    assert len(told) > 8
    assert any("2 changed" in each for each in told), "the list is read"


def test_a_key_that_was_mailed_to_a_student_works_until_the_course_is_over(stand: Stand) -> None:
    (policy,) = re.findall(r"\*\*If people copy their keys\*\*.* set (.*) in their policy", PAGE)
    lines = "\n".join(re.findall("`(.*?)`", policy))
    stand.write([], more=f'{GROUP}policy = "course"\n[policy.course]\n{lines}\n')
    students = [f"student{each}@example.com" for each in range(30)]
    file = stand.folder / "students.csv"
    file.write_text("\n".join(["member", *students]), encoding="utf-8")
    assert stand.call("member", "import", str(file)).exit_code == 0
    stand.call("run", "--once")
    shown = stand.document("status", "--all")["targets"]
    due = [datetime.fromisoformat(each["next_due"]) for each in shown]
    assert len(due) == 30
    assert min(due) > datetime.now(UTC) + timedelta(days=59)


def test_the_sandbox_configuration_has_the_same_plans_as_the_page(stand: Stand) -> None:
    def plans(text: str) -> list[str]:
        return re.findall(r"\[group\.plan\.\w+\]\nlimit = [\d.]+", text)

    assert plans(SETTINGS) == plans(blocks("toml")[0])
    assert plans(SETTINGS)


@pytest.mark.slow
def test_the_bulk_scripts_increase_every_limit_temporarily_and_suspend_one_plan(
    stand: Stand,
) -> None:
    stand.write([], policy=CALM, more=blocks("toml")[0])
    for name, plan in (("ann", "free"), ("bob", "pro"), ("cat", "pro")):
        assert stand.call("member", "add", name, "--plan", plan).exit_code == 0
    later = f"{datetime.now(UTC) + timedelta(days=40):%Y-%m-%d}"
    assert stand.call("member", "set", "cat", "--limit", "100", "--until", later).exit_code == 0
    script = "".join(each for each in blocks("sh") if "xargs" in each)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "ROTATOR_CONFIG": str(stand.path), **stand.environment}
    subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script], env=environment, cwd=stand.folder, check=True
    )
    listed = stand.document("member", "list")["members"]
    assert [each["limit"] for each in listed] == [12, 60, 110]
    assert listed[2]["raised_until"].startswith(later)
    assert [each["state"] for each in listed] == ["suspended", "active", "active"]
