"""`add` edits a configuration that the operator wrote, in any of TOML's forms."""

import shutil
import tomllib

import certifi
import pytest

from rotator.config import load

OPENROUTER_FORMS = {
    "dotted keys": "openrouter.base_url = URL  # mine\nopenrouter.management_key.env = VARIABLE",
    "inline table": "openrouter = { base_url = URL, management_key.env = VARIABLE }  # mine",
    "header": "[openrouter]  # mine\nbase_url = URL\n[openrouter.management_key]\nenv = VARIABLE",
}


HANDWRITTEN = """\
instance = "prod"
openrouter.management_key = { file = "/etc/rotator/management-key" }
store.path = "/var/lib/rotator"
audit.path = "/var/log/rotator-audit.jsonl"

[policy.standard]
every = "30d"    # rotate the key at this age
grace = "1d"     # keep the old key working for at least this long

[[target]]
name = "billing"
secret = "secret/billing"        # the store's copy of the key
files = ["/srv/billing/.env"]    # the application's own file
key = { limit = 50, limit_reset = "monthly" }

[[hook]]
on = "published"
targets = ["billing"]
call = ["docker", "compose", "up", "-d"]
directory = "/srv/billing"
"""


def write_configuration_manually(user):
    """Install `HANDWRITTEN`, with the user's home directory in the place of ``/``.

    Only the directories of a new system exist, beside the files that the configuration names.
    """
    base_url = f'openrouter.base_url = "{user.stand.sandbox.openrouter_url}"\n'
    user.write(
        ".config/rotator/config.toml", base_url + HANDWRITTEN.replace('"/', f'"{user.home}/')
    )
    assert load(user.config).audit.path.is_relative_to(user.home)
    for directory in ("var/lib", "var/log"):
        (user.home / directory).mkdir(parents=True)
    user.write("etc/rotator/management-key", user.stand.sandbox.management_key).chmod(0o600)
    user.write("srv/billing/.env", user.env.read_text())
    user.write("bin/docker", '#!/bin/sh\necho "$@" > restarted\n').chmod(0o755)


@pytest.fixture
def certificates(user):
    return str(shutil.copy(certifi.where(), user.home / "ca.pem"))


def test_a_handwritten_configuration_rotates_its_applications_key(user, monkeypatch):
    write_configuration_manually(user)
    monkeypatch.setenv("PATH", str(user.home / "bin"), prepend=":")
    before = user.config.read_text()

    user.add(user.home / "srv/billing/.env")
    (user.home / "srv/billing/restarted").unlink(missing_ok=True)
    user.run("rotate", "billing")

    assert user.config.read_text() == before
    (key,) = user.keys_in(user.home / "srv/billing/.env")
    assert key != user.key
    assert user.stand.works(key)
    assert (user.home / "srv/billing/restarted").read_text() == "compose up -d\n"


def test_the_readmes_hook_belongs_only_to_its_application(user):
    write_configuration_manually(user)
    assert "docker" not in user.add(user.write("shop/.env", user.create_key()))
    user.run("remove", "billing", "--yes")
    assert not load(user.config).hooks


@pytest.mark.table
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_add_extends_the_readmes_configuration_and_keeps_each_line(user, certificates, newline):
    write_configuration_manually(user)
    user.config.write_text(user.config.read_text(), newline=newline)
    before = user.config.read_bytes().splitlines(keepends=True)
    shop = user.write("shop/.env", user.create_key())

    user.add(shop, "--restart", "true", "--ca-cert", certificates)

    assert str(load(user.config).openrouter.ca_cert) == certificates
    assert user.targets()["shop"] == [str(shop)]
    after = user.config.read_bytes().splitlines(keepends=True)
    assert {line[len(line.rstrip(b"\r\n")) :] for line in after} == {newline.encode()}
    remaining = iter(after)
    assert all(line in remaining for line in before)


@pytest.mark.table
@pytest.mark.parametrize("form", OPENROUTER_FORMS)
def test_add_sets_a_network_setting_in_each_form_of_the_table(user, certificates, form):
    table = OPENROUTER_FORMS[form].replace("URL", f'"{user.stand.sandbox.openrouter_url}"')
    text = (
        f'instance = "prod"\nstore.path = "{user.home}/store"\naudit.path = "{user.home}/audit"\n'
        + table.replace("VARIABLE", '"OPENROUTER_MANAGEMENT_KEY"')
    )
    user.write(".config/rotator/config.toml", text)

    user.add(".env", "--ca-cert", certificates)

    edited = user.config.read_text()
    expected = tomllib.loads(text)["openrouter"] | {"ca_cert": certificates}
    assert tomllib.loads(edited)["openrouter"] == expected
    assert "  # mine\n" in edited
