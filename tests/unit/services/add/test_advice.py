"""What `add` derives from a path, a line of a file and a command."""

from __future__ import annotations

import pytest

from rotator.services.add.command_advice import (
    find_missing_program,
    list_missing_variables,
    list_restart_warnings,
)
from rotator.services.add.key_files import read_key_files
from rotator.services.add.plan import suggest_name

KEY = "sk-or-v1-" + "ab" * 32


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/srv/billing/.env", "billing"),
        ("/srv/billing/.env.production", "billing-production"),
        ("/srv/billing/current/.env.local", "billing"),
        ("/etc/billing-api.env", "billing-api"),
        ("/srv/My Shop/docker-compose.yml", "my-shop"),
        ("/srv/bot/config/secrets.json", "bot"),
        ("/home/me/.aider.conf.yml", "aider"),
        ("/home/me/.claude/settings.json", "claude"),
        ("/home/me/.local/share/opencode/auth.json", "opencode"),
        ("/srv/bot/openrouter.key", "bot"),
        ("/請求/.env", "app"),
    ],
)
def test_a_target_is_named_after_its_application(path, name):
    assert suggest_name(path) == name


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("KEY", "sk-or-***"),
        ("\ufeffexport API_KEY='KEY'", None),
        ("A=KEY # was hunter2", "A=sk-or-***..."),
        ("      - OPENAI=KEY", "- OPENAI=sk-or-***"),
        ("  token: KEY", "token: sk-or-***"),
        ('  "Authorization": "Bearer KEY",', '"Authorization": "Bearer sk-or-***",'),
        ('LIST="hunter2;KEY;hunter2"', 'LIST="...sk-or-***...'),
        ("LIST=hunter:KEY", "LIST=...sk-or-***"),
        ('{"a":"hunter2","token":"KEY","b":"hunter2"}', '..."token":"sk-or-***"...'),
        ('{"ghp_x1y2z3": "KEY"}', '...sk-or-***"}'),
        ("hunter:KEY", "...sk-or-***"),
        ("aHVudGVy==,KEY", "...sk-or-***"),
        ("URL=https://me:hunter2@host/?k=KEY", "URL=...sk-or-***"),
    ],
)
def test_a_line_is_shown_without_any_secret(tmp_path, line, shown):
    file = tmp_path / "file"
    head, _, tail = line.rpartition("KEY")
    file.write_text(f"{head}{KEY}{tail}\r\n")
    ((match,),) = (found.matches for found in read_key_files([file], tmp_path / "store"))
    assert match.lines == ((1, shown or "export API_KEY='sk-or-***'"),)


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("docker compose -f a.yml restart web", "old environment"),
        ("cd x && /usr/bin/docker-compose restart", "old environment"),
        ("docker restart web", "old environment"),
        ("docker compose up -d", "--force-recreate"),
        ("podman compose up -d", "env_file"),
        ("npx pm2 reload app; pm2 save", "--update-env"),
        ("docker compose up -d --force-recreate", None),
        ("pm2 restart app --update-env", None),
        ("docker ps && systemctl restart app", None),
    ],
)
def test_restart_commands_that_may_keep_the_old_key_get_a_warning(command, advice):
    assert [advice in warning for warning in list_restart_warnings(command)] == [True] * bool(
        advice
    )


@pytest.mark.parametrize(
    ("command", "missing"),
    [
        ("gh secret set KEY", ["GH_TOKEN"]),
        (
            "docker compose -p ${STACK} up -d --project-directory $HOME/$PWD",
            ["DOCKER_HOST", "STACK"],
        ),
        ("PM2_HOME=/srv/pm2 pm2 restart $UNSET", []),
        ('PM2_HOME="$PM2_HOME" pm2 restart app', ["PM2_HOME"]),
        ("./deploy.sh", ["DOCKER_HOST", "GH_TOKEN", "PM2_HOME"]),
        ("systemctl restart app", []),
    ],
)
def test_only_variables_that_the_command_may_need_are_named(command, missing):
    names = ("GH_TOKEN", "DOCKER_HOST", "PM2_HOME", "STACK", "HOME", "PWD", "EDITOR")
    assert list_missing_variables(command, dict.fromkeys(names, "set")) == missing


@pytest.mark.parametrize(
    ("command", "missing"),
    [("pm3 restart app", "pm3"), ("sh restart", None), ("cd app && make", None), ("A=1 pm3", None)],
)
def test_a_mistyped_program_is_noticed(command, missing):
    assert find_missing_program(command, "/usr/bin:/bin") == missing
