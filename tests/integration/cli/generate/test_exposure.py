"""`generate service-config --output` copies no token from a private file into a public one."""

import json
import tempfile
from pathlib import Path

import pytest

from tests.support.command_line import run_cli

CONFIG = """\
instance = "prod"

[openrouter]
base_url = "http://127.0.0.1:1"
management_key = { env = "KEY" }

[store]
path = "/var/lib/rotator"

[[target]]
name = "billing"
secret = "secret/billing"

[[hook]]
on = "published"
call = "notify"

[notify]
to = [{ credential = "slack" }]
"""
WEBHOOK = "https://example.com/deploy/s3cr3t"


@pytest.fixture
def source():
    """The path of a configuration in a directory that every user can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name) / "config.toml"


def generate(source, call, *, mode=0o600, output=True):
    source.write_text(f'{CONFIG}\n[[hook]]\non = "published"\ncall = {json.dumps(call)}\n')
    source.chmod(mode)
    options = ("--output", source.parent / "etc") if output else ()
    return run_cli("--config", source, "generate", "service-config", *options)


@pytest.mark.parametrize(
    "call",
    [
        WEBHOOK,
        "https://example.com/api/webhook/correct-horse-battery",
        "https://s3cr3t0123456789.example.com/",
        ["curl", "https://example.com/deploy?id=s3cr3t"],
        ["/bin/sh", "-c", f"curl -X POST '{WEBHOOK}' && echo $?"],
    ],
)
def test_a_url_that_may_have_a_token_is_refused_without_being_printed(source, call):
    result = generate(source, call)
    assert result.exit_code == 2
    assert "the URL in hook #2 may have a token" in " ".join(result.stderr.split())
    assert "example.com" not in result.output
    assert not (source.parent / "etc").exists()


@pytest.mark.parametrize(
    ("mode", "directory_mode", "code"), [(0o640, 0o755, 2), (0o644, 0o750, 2), (0o644, 0o711, 0)]
)
def test_a_token_is_copied_only_if_every_user_can_read_the_source(
    source, mode, directory_mode, code
):
    source.parent.chmod(directory_mode)
    result = generate(source, WEBHOOK, mode=mode)
    assert (result.exit_code, "hook #2" in result.stderr) == (code, code == 2), result.output


def test_a_link_to_a_private_directory_is_private(source, tmp_path):
    tmp_path.chmod(0o700)
    source.symlink_to(tmp_path / "config.toml")
    assert "hook #2" in generate(source, WEBHOOK, mode=0o644).stderr


def test_standard_output_gets_any_url(source):
    result = generate(source, WEBHOOK, output=False)
    assert (result.exit_code, WEBHOOK in result.stdout) == (0, True)


@pytest.mark.parametrize(
    ("call", "mode", "warns"),
    [
        ("http://127.0.0.1:8080", 0o600, False),
        ("https://deploy-01.example.com/api/v1/hooks/key-rotated/", 0o600, False),
        (["curl", "-K", "/var/lib/rotator/deploy-hook"], 0o600, True),
        (["sh", "-c", '. ./tokens; curl "https://example.com/deploy?key=$TOKEN"'], 0o600, True),
        (["sh", "-c", "curl http://127.0.0.1:8080/-/reload; echo 0k"], 0o600, True),
        (["curl", WEBHOOK], 0o644, False),
    ],
)
def test_other_hooks_are_copied_and_only_a_private_command_gets_a_warning(
    source, call, mode, warns
):
    result = generate(source, call, mode=mode)
    assert result.exit_code == 0, result.output
    assert json.dumps(call) in (source.parent / "etc/config.toml").read_text()
    assert ("every user can read" in " ".join(result.stderr.split())) is warns
