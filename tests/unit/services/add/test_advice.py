"""What `add` derives from a path, a line of a file and a command."""

import os

import pytest

from rotator.adapters.hooks.command import choose_hook_path
from rotator.services.add.key_files import read_key_files
from rotator.services.add.model import AddRequest
from rotator.services.add.plan import suggest_name
from rotator.services.common import root_files
from rotator.services.hook_analysis.command_advice import (
    list_command_warnings,
    list_missing_variables,
    list_restart_warnings,
)
from rotator.services.hook_analysis.hook_commands import describe_root_risk, find_missing_program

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
        ('ssh web "docker compose restart"', "old environment"),
        ("docker compose up -d", None),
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
    ("name", "header", "is_cached"),
    [
        ("web.service", "[Unit]\n[Service]\nEnvironment=", True),
        ("web.service.d/override.conf", "[Service]\nEnvironment=", True),
        ("web.container", "[Container]\nEnvironment=", True),
        ("user.conf", "[Manager]\nDefaultEnvironment=", True),
        ("environment.d/web.conf", "", True),
        ("web.service.d/variables.conf", "", False),
        (".env.service", "", False),
        ("settings.ini", "[Service]\n", False),
    ],
)
def test_a_file_that_systemd_caches_needs_a_reload_before_the_restart(
    tmp_path, name, header, is_cached
):
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    file.write_text(f"{header}API_KEY={KEY}\n")

    def warns(command):
        return "daemon-reload" in "".join(list_restart_warnings(command, [str(file)]))

    assert warns("systemctl --user try-restart web") is is_cached
    assert warns("systemctl restart web; systemctl daemon-reload") is is_cached
    assert not warns("sudo systemctl daemon-reload && sudo systemctl restart web")
    assert not warns("")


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
    [
        ("pm3 restart app", "pm3"),
        ("exec pm3; true", "pm3"),
        ("./gone.sh", "./gone.sh"),
        ("./bin/here", None),
        ("here now", None),
        ("sh restart", None),
        ("cd app && make", None),
        ("PATH=/opt/bin pm3", None),
        ("f () { true; }; f", None),
        ("wait", None),
        ("$HOME/restart", None),
    ],
)
def test_a_mistyped_program_is_noticed(tmp_path, command, missing):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/here").touch(0o755)
    found = find_missing_program(("sh", "-c", command), tmp_path, "/usr/bin:/bin:bin")
    assert (found and found[0]) == missing


def test_the_saved_path_has_no_link_that_a_reboot_deletes(tmp_path):
    (tmp_path / "run").mkdir()
    for link in ("run/shell", "current"):
        (tmp_path / link).symlink_to(tmp_path / "node")
    environ = {
        "PATH": f"{tmp_path}/run/shell/bin:{tmp_path}/current/bin",
        "XDG_RUNTIME_DIR": f"{tmp_path}/run",
    }
    assert choose_hook_path(environ) == f"{tmp_path}/node/bin:{tmp_path}/current/bin"


def advise(file, *commands, **environ):
    request = AddRequest(file.with_name("config.toml"), None, file.parent, (file,), commands)
    hooks = request.build_hooks("shop", choose_hook_path(environ))
    return "\n".join(list_command_warnings(hooks, [str(file)], environ))


@pytest.mark.parametrize(
    ("command", "is_warned"),
    [
        ("vercel env add NEXT_PUBLIC_OPENROUTER_KEY production", True),
        ('netlify env:set VITE_AI_TOKEN "$(cat)"', True),
        ('fly secrets set API_KEY="$(cat)" PUBLIC_URL=/', False),
        ("gh secret set INVITE_KEY", False),
    ],
)
def test_a_push_to_a_public_variable_gets_a_warning(tmp_path, command, is_warned):
    request = AddRequest(tmp_path / "config.toml", None, tmp_path, pushes=(command,))
    warnings = list_command_warnings(request.build_hooks("ci", os.defpath), [], {})
    assert ("is a public variable" in "".join(warnings)) is is_warned


def test_one_daemon_reload_serves_the_later_restart_commands(tmp_path):
    unit = tmp_path / "shop.service"
    unit.write_text("[Service]\n")

    assert "caches" not in advise(unit, "systemctl daemon-reload", "systemctl restart shop")
    assert "systemd caches" in advise(unit, "systemctl restart shop", "systemctl daemon-reload")


@pytest.mark.parametrize(
    ("name", "command", "is_stale"),
    [
        ("ecosystem.config.js", "pm2 restart billing --update-env", True),
        ("ecosystem.config.js", "pm2 restart billing", True),
        ("shop.json", "pm2 reload all --update-env", True),
        ("ecosystem.config.js", "pm2 restart ./ecosystem.config.js --update-env", False),
        (".env", "pm2 restart billing --update-env", False),
    ],
)
def test_pm2_must_be_given_the_ecosystem_file_that_has_the_key(tmp_path, name, command, is_stale):
    (tmp_path / name).write_text('{"apps": []}')
    assert (f"`pm2 restart {name} --update-env`" in advise(tmp_path / name, command)) is is_stale


def test_a_compose_variable_that_the_shell_lacks_too_gets_a_warning(tmp_path):
    (tmp_path / "compose.yaml").write_text("name: $UNSET ${OPTIONAL:-}")
    assert " takes UNSET from the shell" in advise(tmp_path / ".env", "docker compose up -d")
    assert " takes " not in advise(tmp_path / ".env", "UNSET=1 docker compose up -d")


@pytest.mark.parametrize(
    ("service", "command", "options"),
    [
        ("build: .", "up -d", ["--build"]),
        ("build: .", "up -d --build", []),
        ("build: .\n    env_file: .env", "up -d", []),
        ("build: .\n    environment: [A=$API_KEY]", "up -d", []),
        ("profiles: [ai]", "up -d", ["--profile"]),
        ("profiles: [ai]", "--profile ai up -d", []),
        ("profiles: [ai]", "up -d app", []),
    ],
)
def test_services_that_compose_would_not_update_get_a_warning(tmp_path, service, command, options):
    (tmp_path / "docker-compose.yml").write_text(f"services:\n  app:\n    {service}\n")
    (tmp_path / ".env").write_text(f"API_KEY={KEY}\n")
    advice = advise(tmp_path / ".env", f"docker compose {command}")
    assert [option for option in ("--build", "--profile") if option in advice] == options


@pytest.mark.parametrize(
    ("command", "writable", "is_risky"),
    [
        ("./restart.sh", "restart.sh", True),
        ("true && bash restart.sh", "restart.sh", True),
        ("case $HOME in /*) true; ./restart.sh;; esac", "restart.sh", True),
        ("./restart.sh", "", True),
        ("docker compose up -d", "compose.yaml", True),
        ("make restart", "Makefile", True),
        ("systemctl restart app", "bin", True),
        ("./restart.sh", "Makefile", False),
        ("cat restart.sh", "restart.sh", False),
    ],
)
def test_root_is_warned_about_code_that_others_can_change(
    tmp_path, monkeypatch, command, writable, is_risky
):
    monkeypatch.setattr(root_files, "_TRUSTED_USERS", {0, os.geteuid()})
    monkeypatch.setattr(root_files, "_TRUSTED_GROUPS", {0, os.getegid()})
    (tmp_path / "bin").mkdir()
    for name in ("restart.sh", "compose.yaml", "Makefile"):
        (tmp_path / name).touch(0o755)
    hook = (("sh", "-c", command), tmp_path, "bin:/usr/bin:/bin")
    assert not describe_root_risk(*hook)
    (tmp_path / writable).chmod(0o757)
    assert (f"can modify {tmp_path / writable}," in describe_root_risk(*hook)) is is_risky
    for user, is_warned in ((0, is_risky), (1000, False)):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        assert ("as root" in advise(tmp_path / ".env", command, PATH=hook[2])) is is_warned


@pytest.mark.parametrize(
    ("service", "is_mounted"),
    [
        ("env_file: .env", False),
        ("env_file: [./.env]\n    volumes: [data:/data]\n    ports: ['80:80']", False),
        ("volumes:\n      - ./.env:/app/.env:ro", True),
        ("volumes: ['.:/app']", True),
        ("volumes:\n      - type: bind", True),
        ("secrets: [key]\nsecrets:\n  key: {file: .env}", True),
    ],
)
def test_only_a_project_that_mounts_files_is_told_to_force_recreation(
    tmp_path, service, is_mounted
):
    (tmp_path / "compose.yaml").write_text(f"services:\n  app:\n    {service}\n")
    (tmp_path / ".env").write_text(f"API_KEY={KEY}\n")
    assert ("--force-recreate" in advise(tmp_path / ".env", "docker compose up -d")) == is_mounted
    assert "mounts" not in advise(tmp_path / ".env", "docker compose up -d --force-recreate")
