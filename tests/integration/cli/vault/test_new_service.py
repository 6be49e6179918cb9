"""The manual's recipes for a new service, for on-call and for two paths, with a real Vault."""

import re
import shlex
import uuid
from contextlib import closing

import hvac
import pytest

from rotator.sandbox.openrouter import key_hash
from tests.support.docs.documented_commands import confirm_at_a_terminal
from tests.support.docs.guides import GuideShell, block_with, section_of
from tests.support.docs.markdown import blocks
from tests.support.notifications import Receiver
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import path_with
from tests.support.scenarios.existing_keys import run
from tests.support.stand import FIELD, eventually

pytestmark = pytest.mark.slow

BRIEF_QUARANTINE = 'grace = "1d"\nquarantine = "2s"'


class Company:
    """rotator with an AppRole, below a folder of the test's own. Only `admin` has a Vault login."""

    def __init__(self, stand, server):
        self.stand = stand
        self.server = server
        self.name = uuid.uuid4().hex
        self.folder = f"secret/{self.name}"
        self.admin = hvac.Client(url=server.address, token=server.root_token)
        self.admin.sys.enable_auth_method("approle", path=self.name)
        role = f"auth/{self.name}/role/rotator"
        self.admin.write_data(role, data={"token_policies": f"rotator-{self.name}"})
        stand.environment = {
            "STAND_MANAGEMENT_KEY": stand.sandbox.management_key,
            "HOME": str(stand.folder),
            "ROLE": self.admin.read(f"{role}/role-id")["data"]["role_id"],
            "SECRET": self.admin.write_data(f"{role}/secret-id")["data"]["secret_id"],
        }
        text = stand.write(["billing"], vault=server.address, daemon='resync = "1s"').read_text()
        text = text.replace('"test"', f'"{self.name}"').replace('"secret/', f'"{self.folder}/')
        stand.path.write_text(text)
        self.set_login(
            f'method = "approle", mount = "{self.name}", role_id = {{ env = "ROLE" }}, '
            'secret_id = { env = "SECRET" }'
        )
        self.grant(self.print_policy())
        run(stand, "run", "--once")

    def set_login(self, settings):
        text = self.stand.path.read_text()
        self.stand.path.write_text(re.sub(r"(?m)^auth = .*", f"auth = {{ {settings} }}", text))

    def print_policy(self, *options):
        return self.stand.call("vault-policy", *options).stdout

    def grant(self, policy):
        self.admin.sys.create_or_update_policy(f"rotator-{self.name}", policy)

    def create_token(self, policy):
        self.admin.sys.create_or_update_policy(self.name, policy)
        return self.admin.auth.token.create(policies=[self.name])["auth"]["client_token"]

    def read_key(self, path):
        secret = self.admin.read(f"secret/data/{self.name}/{path}")
        return secret and secret["data"]["data"].get(FIELD)

    def works(self, key):
        return self.stand.sandbox.account.works(key_hash(key))

    def open_admin_shell(self):
        (folder := self.stand.folder / "admin").mkdir()
        environment = {
            **self.stand.environment,
            "PATH": f"{EXECUTABLE.parent}:{path_with('vault')}",
            "ROTATOR_CONFIG": str(self.stand.path),
            "VAULT_ADDR": self.server.address,
            "VAULT_TOKEN": self.server.root_token,
        }
        return GuideShell(folder, environment)


@pytest.fixture
def company(stand, real_vault):
    company = Company(stand, real_vault)
    with closing(company.admin.adapter):
        yield company
        company.admin.sys.disable_auth_method(company.name)


def add_shop(company, monkeypatch) -> str:
    """Run the manual's command, and return the key that the service then reads."""
    command = block_with("vault.md", "rotator add").replace("secret", company.folder)
    with monkeypatch.context() as terminal:
        yes = confirm_at_a_terminal(terminal)
        output = run(company.stand, *shlex.split(command)[1:], stdin=yes)
    assert "policy" not in output
    key = company.read_key("apps/shop")
    assert company.works(key)
    assert company.stand.issued()[key_hash(key)]["limit"] == 50
    return key


def test_below_a_prefix_one_command_gives_a_new_service_a_working_key(company, stand, monkeypatch):
    company.grant(company.print_policy("--prefix", f"{company.folder}/apps"))
    key = add_shop(company, monkeypatch)
    run(stand, "run", "--once")
    run(stand, "check", "--strict")
    assert company.read_key("apps/shop") == key
    run(stand, "rotate", "shop")
    assert company.read_key("apps/shop") != key


@pytest.mark.parametrize(
    "page",
    ["security", "install-systemd", "install-container", "install-kubernetes", "changes"],
)
def test_no_guide_drops_a_prefix_from_the_policy(company, stand, monkeypatch, page):
    prefixes = (f"--prefix={company.folder}/{folder}" for folder in ("apps", "jobs"))
    company.grant(company.print_policy(*prefixes))
    text = (ROOT / f"docs/{page}.md").read_text()
    commands = re.search(r'(?ms)^name=.*?vault policy write "\$name" -$', text)[0]
    shell = company.open_admin_shell()
    shell.run_block(re.sub(r" --config \S+", "", commands))
    shell.run_block(
        'test -z "$(vault policy read "$(rotator vault-policy --name)" | grep ^path | sort | uniq -d)"'
    )
    add_shop(company, monkeypatch)
    run(stand, "add", f"{company.folder}/jobs/report", "--create", "--yes")
    assert company.works(company.read_key("jobs/report"))


def test_remove_asks_for_no_policy_line_that_a_prefix_covers(company, stand):
    company.grant(company.print_policy("--prefix", f"{company.folder}/apps"))
    output = " ".join(run(stand, "remove", "billing", "--revoke", "--yes").split())
    assert "Unless a `--prefix` covers the target, keep the following lines" in output
    assert "until its old and revoked keys are deleted" in output


def test_beside_a_daemon_one_command_adds_a_service_and_one_decommissions_it(
    company, stand, monkeypatch
):
    def wait_for_two_resyncs():
        def count():
            return sum(event["event"] == "resync" for event in stand.events())

        before = count()
        eventually(lambda: count() >= before + 2, "two resyncs", 30)

    company.grant(company.print_policy("--prefix", f"{company.folder}/apps"))
    with closing(Receiver()) as receiver:
        with stand.path.open("a") as config:
            config.write('[notify]\nevery = "1s"\nto = [{ env = "DESTINATION" }]\n')
        stand.environment["DESTINATION"] = receiver.url
        stand.path.write_text(stand.path.read_text().replace('grace = "1d"', BRIEF_QUARANTINE))
        daemon = stand.start("run")
        wait_for_two_resyncs()

        key = add_shop(company, monkeypatch)

        wait_for_two_resyncs()
        assert (company.read_key("apps/shop"), len(stand.issued())) == (key, 2)
        assert company.works(key)
        run(stand, "status")
        assert receiver.messages == []
        run(stand, "add", "--name", "shop", "--every", "2s", "--yes")
        eventually(lambda: company.read_key("apps/shop") != key, "the daemon rotates the key", 30)
        run(stand, "add", "--name", "shop", "--every", "30d", "--yes")
        wait_for_two_resyncs()
        keys = stand.issued().keys()
        command = block_with("changes.md", "--revoke")
        assert "has applied this change" in run(stand, *shlex.split(command)[1:], "--yes")
        last = key_hash(company.read_key("apps/shop"))
        eventually(lambda: stand.issued()[last]["deleted"], "the last key is deleted", 60)
        assert stand.issued().keys() == keys
        assert [message for message in receiver.messages if message["type"] != "info"] == []
        daemon.terminate()
        _, log = daemon.communicate(timeout=60)
    assert daemon.returncode == 0, log


@pytest.mark.parametrize("existing", [None, "data", "metadata"])
def test_no_key_is_created_while_the_policy_denies_its_write(company, stand, existing):
    lacks = "update" if existing else "create"
    policy = company.print_policy("--prefix", f"{company.folder}/apps")
    path = f"secret/data/{company.name}/apps/shop"
    granted = '"read", "update"' if lacks == "create" else '"read", "create"'
    company.grant(f'{policy}\npath "{path}" {{ capabilities = [{granted}] }}')
    if existing:
        content = {"data" if existing == "data" else "custom_metadata": {"OTHER": "text"}}
        company.admin.write_data(path.replace("/data/", f"/{existing}/"), data=content)
    run(stand, "add", f"{company.folder}/apps/shop", "--create", "--yes")
    assert f"needs {lacks} on {path}" in run(stand, "run", "--once", code=1)
    assert len(stand.issued()) == 1
    company.grant(policy)
    run(stand, "rotate", "shop")
    assert company.works(company.read_key("apps/shop"))


def test_a_policy_that_falls_short_needs_only_the_printed_lines(company, stand):
    policy = company.print_policy("--prefix", f"{company.folder}/apps")
    policy = re.sub(r'.*/targets/\+".*', "", policy)
    company.grant(policy)
    added = stand.call("add", f"{company.folder}/apps/shop", "--create", "--yes")
    assert (added.exit_code, company.read_key("apps/shop"), len(stand.issued())) == (0, None, 1)
    (line,) = re.findall(r'path ".*', added.stdout)
    assert line in stand.call("check").stdout

    company.grant(f"{policy}\n{line}")
    run(stand, "run", "--once")
    assert company.works(company.read_key("apps/shop"))


def test_the_manual_s_commands_find_a_renamed_target_s_line_and_rewrite_the_policy(company, stand):
    policy = company.print_policy()
    stand.path.write_text(stand.path.read_text().replace('name = "billing"', 'name = "invoices"'))
    shell = company.open_admin_shell()
    (shell.folder / "cluster.toml").write_text(stand.path.read_text())
    preview = block_with("install-kubernetes.md", "preview.toml")
    with pytest.raises(AssertionError) as failure:
        shell.run_block(preview)
    (line,) = re.findall(r"add to a policy: (path .+)", str(failure.value))

    company.grant(f"{policy}\n{line}")
    shell.run_block(preview)
    run(stand, "run", "--once")
    shell.run_block(block_with("changes.md", "vault policy write"))
    written = company.admin.sys.read_policy(f"rotator-{company.name}")["rules"]
    assert written.strip() == company.print_policy().strip()


def test_on_call_revokes_a_key_without_being_able_to_read_any(company, stand):
    section = section_of(
        (ROOT / "docs/leaked-key.md").read_text(), "If on-call must not read the keys"
    )
    (option,) = re.findall(r"`rotator vault-policy (.+?)`", section)
    leaked = company.read_key("apps/billing")
    own_config = stand.path.read_text()
    token = company.create_token(company.print_policy(option))
    company.set_login('method = "token", token = { env = "ON_CALL" }')

    result = stand.run("leaked", "--yes", given=leaked, ON_CALL=token)

    assert result.returncode == 3, result.stderr
    assert stand.issued()[key_hash(leaked)]["deleted"]
    assert company.read_key("apps/billing") == leaked
    stand.path.write_text(own_config)
    run(stand, "run", "--once")
    assert company.works(company.read_key("apps/billing"))


def test_the_manual_s_hook_serves_one_key_at_two_paths(company, stand):
    (hook,) = (text for text in blocks("toml", "vault") if "push = true" in text)
    hook = hook.replace("https://vault.example.com", company.server.address)
    stand.path.write_text(stand.path.read_text() + hook.replace("secret/", f"{company.folder}/"))
    stand.environment["PATH"] = path_with("vault")
    copy = f"secret/data/{company.name}/eu/billing"
    company.admin.write_data(copy, data={"data": {"REGION": "eu"}})
    login = stand.folder / ".vault-token"
    login.write_text(company.create_token(f'path "{copy}" {{ capabilities = ["patch"] }}'))

    for command in ("deliver", "rotate"):
        run(stand, command, "billing")
        assert company.read_key("eu/billing") == company.read_key("apps/billing")

    login.write_text("expired")
    run(stand, "rotate", "billing", code=3)
    assert "billing: failing" in run(stand, "status", "billing", code=None)
    assert company.works(company.read_key("eu/billing"))
