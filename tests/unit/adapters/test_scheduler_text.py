"""Units, property lists and crontab lines keep every path as it is."""

import plistlib
import re
import subprocess
from pathlib import Path

import pytest

from rotator.adapters.scheduler import crontab, property_list, units
from rotator.adapters.scheduler.model import Job

HOSTILE_NAMES = [
    "plain",
    "two  words",
    "it's",
    'say "hi"',
    "100%h %%",
    "$HOME ${USER} $$ `id` $(id)",
    "back\\slash \\\\ \\% end\\",
    "a;b & <c> | #d ~ *",
    "ключ\u3000\u2028",
]
HOME = Path("/home/ada")
JOB = Job(("/home/ada/.local/bin/rotator",), HOME / "config.toml")
LINE = crontab.render_line(JOB)

hostile_jobs = pytest.mark.parametrize(
    "job", [Job((f"/{name}/rotator-2",), Path(f"/{name}/c.toml")) for name in HOSTILE_NAMES]
)

CRON_UNESCAPES = {"Debian": r"\\([%\\])|(\\.)", "cronie": r"\\(%)|(\\.)", "BusyBox": r"(?!)()()"}
"""The escapes that each cron removes before it passes a command to the shell."""


@hostile_jobs
def test_every_cron_passes_the_exact_words_to_the_program(job: Job) -> None:
    command = crontab.render_line(job).split(" ", 6)[6].replace(" >/dev/null", "")
    assert "%" not in re.sub(r"\\.", "", command), "cron would end the command there"
    for unescape in CRON_UNESCAPES.values():
        script = re.sub(unescape, lambda match: match[1] or match[2], command)
        shell = subprocess.run(
            ["sh", "-c", f"printf '%s\\0' {script}"], capture_output=True, check=True
        )
        assert tuple(shell.stdout.decode().split("\0")[:-1]) == job.command


@hostile_jobs
def test_each_entry_reveals_its_configuration(job: Job) -> None:
    (run,) = crontab.find_runs(crontab.render_line(job), HOME, "ada")
    assert (run.config, run.job_name) == (job.config, job.name)
    assert units.parse_config(units.render_timer(job)) == job.config
    assert property_list.parse_config(property_list.render_agent(job, HOME)) == job.config


@pytest.mark.parametrize(
    ("name", "start"),
    [
        ("plain", "/plain/rotator --config /plain/c"),
        ("a b%h", '"/a b%%h/rotator" --config "/a b%%h/c"'),
        (
            '$X "y" \\',
            r'/bin/sh -c "exec \"$$0\" \"$$@\"" "/$$X \"y\" \\/rotator" --config "/$$X \"y\" \\/c"',
        ),
    ],
)
def test_a_unit_escapes_what_systemd_would_expand(name: str, start: str) -> None:
    unit = units.render_service(Job((f"/{name}/rotator",), Path(f"/{name}/c")), is_system=False)
    assert f"\nExecStart={start} --log-level warning run --once\n" in unit


@hostile_jobs
def test_an_agent_catches_up_and_leaves_applications_running(job: Job) -> None:
    assert plistlib.loads(property_list.render_agent(job, HOME / "log").encode()) == {
        "Label": f"local.{job.name}",
        "ProgramArguments": list(job.command),
        "StartCalendarInterval": [{"Minute": 0}, {"Minute": 15}, {"Minute": 30}, {"Minute": 45}],
        "RunAtLoad": True,
        "AbandonProcessGroup": True,
        "StandardErrorPath": "/home/ada/log",
    }


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", f"{LINE}\n"),
        ("@daily a", f"@daily a\n{LINE}\n"),
        (f"A=1\r\n5 * * * * old # {JOB.name}\n\n\f# b\n", f"A=1\r\n{LINE}\n\n\f# b\n"),
        (f"{LINE}\n@daily a\n{LINE}\n", f"{LINE}\n@daily a\n"),
        (f"# {LINE}\n", f"# {LINE}\n{LINE}\n"),
        ("* * * * * x # rotator-00000000\n", f"* * * * * x # rotator-00000000\n{LINE}\n"),
    ],
)
def test_a_job_has_one_line_and_other_lines_stay_as_they_are(before: str, after: str) -> None:
    assert crontab.replace_line(before, JOB.name, LINE) == after
    assert crontab.replace_line(after, JOB.name, None) == re.sub(
        f"(?m)^{re.escape(LINE)}\n", "", after
    )


@pytest.mark.parametrize(
    ("text", "configs"),
    [
        ("17 * * * * /home/ada/.local/bin/rotator run --once", [None]),
        ("@reboot python3 -m rotator run", [None]),
        ("0 * * * * rotator --config=/a.toml run --once >/dev/null; curl URL", ["/a.toml"]),
        ("0 * * * * cd ~/app && rotator run --once --config c.toml", ["/home/ada/app/c.toml"]),
        ('0 * * * * ROTATOR_CONFIG="$HOME/a b" rotator run --once', ["/home/ada/a b"]),
        ("ROTATOR_CONFIG = '/a.toml'\n0 * * * * rotator run --once", ["/a.toml"]),
        ("0 * * * * bash -lc 'rotator --config /a.toml run --once'", ["/a.toml"]),
        ("# 0 * * * * rotator run --once", []),
        ("0 * * * * rotator status || npm run alert", []),
        ("0 * * * * docker exec rotator rotator run --once", []),
        ("0 * * * * echo it's", []),
    ],
)
def test_a_line_that_an_operator_wrote_is_recognized(text: str, configs: list) -> None:
    runs = crontab.find_runs(text, HOME, "ada")
    assert [run.config and str(run.config) for run in runs] == configs


def test_only_the_variables_above_a_job_apply_to_it() -> None:
    text = f'PATH = /a:/b\n# C=1\nMAILTO=""\n{LINE}\nLATER=1\n'
    assert crontab.parse_variables(text, JOB.name) == {"PATH": "/a:/b", "MAILTO": ""}
