"""Every path in the configuration may start with ``~/``."""

import os

import pytest

from rotator.config import load


@pytest.fixture
def original(user):
    """The configuration that `add` wrote, before the user replaced the home directory with ``~``."""
    user.add(user.env, "--restart", "cp .env loaded", PATH=f"{os.defpath}:{user.home}/bin")
    program = user.write("bin/announce", "#!/bin/sh\n")
    program.chmod(0o755)
    text = f'{user.config.read_text()}\n[[hook]]\non = "published"\ncall = ["{program}"]\n'
    assert '"~/' not in text, "`add` writes absolute paths"
    user.config.write_text(text)
    config = load(user.config)
    user.config.write_text(text.replace(f"{user.home}/", "~/"))
    return config


def test_the_configuration_means_the_same(user, original):
    config = load(user.config)
    for table in ("targets", "hooks", "store", "audit", "openrouter"):
        assert getattr(config, table) == getattr(original, table)
    user.run("rotate", "billing")
    assert user.key not in user.env.with_name("loaded").read_text()


def test_add_and_remove_recognize_the_file_and_its_hook(user, original):
    other = user.write("shop/.env", user.key)
    user.add(other, "--restart", "echo shop")
    user.add(user.env, "--restart", "echo billing")
    assert len(user.commands()) == 3
    user.run("remove", user.env, "--yes")
    assert user.targets() == {"billing": [str(other)]}
    assert user.commands() == [f"{user.home}/bin/announce", "echo shop"]


def test_a_service_gets_absolute_paths_because_it_has_another_home(user, original, monkeypatch):
    user.run("generate", "service-config", "--output", user.home / "etc")
    monkeypatch.setenv("HOME", "/var/empty")
    config = load(user.home / "etc/config.toml")
    assert (config.targets, config.hooks) == (original.targets, original.hooks)
