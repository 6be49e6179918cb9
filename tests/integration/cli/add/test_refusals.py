"""`add` refuses a command or a limit that would do harm, and its advice leads to a working setup."""

import os
import re
import shlex
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.stand import FIELD, eventually


@pytest.fixture
def install(user, monkeypatch):
    """Put a shell script into PATH, as a stand-in for a program."""
    monkeypatch.setenv("PATH", f"{user.home}/bin:{os.defpath}")
    return lambda name, script: user.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)


def read_result(user, name="result"):
    return user.env.with_name(name).read_text().strip()


def test_a_compose_variable_survives_a_rotation_once_it_is_in_the_env_file(user, install):
    install("docker", '. ./.env; echo "$DATABASE" > result')
    user.write("billing/compose.yaml", "name: ${DATABASE}")
    command = (".env", "--restart", "docker compose up -d")
    output = user.refuse(*command, DATABASE="main")
    assert f"DATABASE from the shell: set each such variable in {user.env}" in output
    user.env.write_text(f"{user.env.read_text()}DATABASE=main\n")
    assert "from the shell" not in user.add(*command, DATABASE="main")
    user.run("rotate", "billing")
    assert read_result(user) == "main"


def test_each_applications_compose_file_is_checked(user):
    shop = user.write("shop/.env", f"KEY={user.create_key()}\n")
    user.write("shop/compose.yaml", "name: ${DATABASE}")
    output = user.refuse(".env", shop, "--restart", "docker compose up -d", DATABASE="main")
    assert f"set each such variable in {shop}" in output


def test_an_application_in_the_background_outlives_its_restart_command(user, install):
    # The application cannot continue until the rotation has ended.
    install("npm", f'read -r _ < gate; . ./.env; echo "${FIELD}" > new; mv new result')
    ending = re.search("command with `(.*?)`", user.refuse(".env", "--restart", "npm start"))[1]
    user.add(".env", "--restart", f"npm start {ending}")
    os.mkfifo(gate := user.env.with_name("gate"))
    user.run("rotate", "billing")
    gate.write_text("\n")
    eventually(user.env.with_name("result").exists, "the application has started")
    assert read_result(user) == user.served()


def test_a_push_with_the_advised_context_ignores_a_later_switch(user, install):
    install("kubectl", 'cat > "$2"')
    user.write(".kube/config", "current-context: prod\n")
    output = user.refuse("--name", "web", "--push", "kubectl apply -f -")
    option = re.search("`(--context .*?)`", output)[1]
    user.add("--name", "web", "--push", f"kubectl {option} apply -f -")
    user.write(".kube/config", "current-context: staging\n")
    user.run("rotate", "web")
    assert read_result(user, "prod") == user.served("web")


def test_a_push_with_the_advised_curl_option_reports_a_rejection(user):
    class Application(BaseHTTPRequestHandler):
        status = 200

        def do_POST(self):
            Application.key = self.rfile.read(int(self.headers["Content-Length"])).decode()
            self.send_response(self.status)
            self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Application) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        arguments = f"-s -d @- http://127.0.0.1:{server.server_port}"
        try:
            assert "`curl --fail`" in user.refuse("--name", "web", "--push", f"curl {arguments}")
            user.add("--name", "web", "--push", f"curl --fail {arguments}")
            assert Application.key == user.served("web")
            Application.status = 401
            user.run("rotate", "web", code=3)
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("command", "advice", "corrected"),
    [
        ("source ~/deploy.env; COMMAND", "`. ./FILE`", ". ~/deploy.env; COMMAND"),
        ("COMMAND", "`set -a; . ~/deploy.env; COMMAND`", "set -a; . ~/deploy.env; COMMAND"),
    ],
)
def test_a_restart_gets_its_variables_from_a_file(user, install, command, advice, corrected):
    user.write("deploy.env", "STAGE=prod\n")
    (user.home / "bin").mkdir()
    (user.home / "bin/sh").symlink_to("/bin/dash")
    restart = 'echo "$STAGE" > result'
    assert advice in user.refuse(
        ".env", "--restart", command.replace("COMMAND", restart), STAGE="prod"
    )
    user.add(".env", "--restart", corrected.replace("COMMAND", restart))
    user.run("rotate", "billing")
    assert read_result(user) == "prod"


def test_the_advised_restart_keeps_the_shells_destination(user, install):
    install("docker", 'echo "$DOCKER_CONTEXT" > result')
    output = user.refuse(".env", "--restart", "docker compose up -d", DOCKER_CONTEXT="prod")
    user.add(".env", *shlex.split(re.search("--restart '.*'", output)[0]), DOCKER_CONTEXT="prod")
    user.run("rotate", "billing")
    assert read_result(user) == "prod"


def guard(user, *, limit=None, **policy):
    """Give the application a key with a budget of $50 a month, and return the policy's id."""
    key = user.create_key(limit=limit, limit_reset="monthly" if limit else None)
    user.env.write_text(f"{FIELD}={key}\n")
    assigned = () if policy.get("default") else (user.hash(key),)
    return user.account.add_policy("budget", *assigned, **{"limit_usd": 50.0} | policy)


def test_the_budgets_amount_as_a_limit_holds_across_a_rotation(user):
    guard(user)
    assert "budget of $50/month" in user.refuse(".env", "--limit", "200")
    user.add(".env")
    output = user.refuse("--name", "billing", "--limit", "200/month")
    user.add("--name", "billing", *re.search("`(--limit .*?)`", output)[1].split())
    user.account.spend(user.hash(user.served()), 40.0)
    user.run("rotate", "billing")
    user.account.spend(user.hash(user.served()), 10.0)
    user.wait(code=None, minutes=15)
    assert user.stand.issued()[user.hash(user.served())]["limit"] == 10


def test_a_limit_is_accepted_once_the_budget_is_raised(user):
    policy = guard(user)
    assert "raise that budget" in user.refuse(".env", "--limit", "200/month")
    user.account._policies[policy].config["limit_usd"] = 200.0
    user.add(".env", "--limit", "200/month")


@pytest.mark.parametrize(
    "budget",
    [{"reset_interval": "daily"}, {"default": True}, {"limit": 100}],
    ids=["another period", "a default", "beside a limit"],
)
def test_a_limit_may_exceed_a_budget_that_is_not_shared_in_its_period(user, budget):
    guard(user, **budget)
    user.add(".env", "--limit", "200/month")


def test_neither_an_unreadable_budget_nor_that_of_another_key_refuses_a_limit(user):
    guard(user)
    user.add(user.write("shop/.env", f"KEY={user.create_key()}\n"), "--limit", "200/month")
    fault = Fault(kind=FaultKind.ERROR, count=None, status=403, path="*/guardrails/policies/*")
    user.stand.sandbox.faults.add(fault)
    user.add(".env", "--limit", "200/month")


def test_with_vault_a_limit_above_a_shared_budget_is_refused_too(stand):
    text = stand.write(["shop"]).read_text()
    stand.put(stand.make_key(), "shop")
    stand.sandbox.account.add_policy("budget", stand.served("shop"), limit_usd=50.0)
    refused = stand.call("add", "--name", "shop", "--limit", "200/month", "--yes")
    assert (refused.exit_code, stand.path.read_text()) == (2, text)
    assert stand.call("add", "--name", "shop", "--limit", "50/month", "--yes").exit_code == 0
