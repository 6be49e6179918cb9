"""Automated checks of the documentation: links, commands, samples and the Vault policy."""

import re
import shlex
import tomllib
import uuid
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from typing import NamedTuple

import click
import hvac
import pytest

from rotator.cli import __path__ as cli_path
from rotator.cli.app import cli
from rotator.config import load
from rotator.sandbox.server import Sandbox
from tests.support.clock import ShiftedClock
from tests.support.command_line import run_cli
from tests.support.docs.markdown import FENCE, SPAN, prose
from tests.support.paths import ROOT
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import QUICK, Stand, eventually

PAGES = sorted(
    [*ROOT.glob("*.md"), *(path for name in ("docs", "contributing", "deploy", "tests") for path in (ROOT / name).glob("*.md"))]
)  # fmt: skip

LINK = re.compile(r"\]\(([^)\s]+)\)")


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    headings = re.findall(r"^#+ +(.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


# --- links ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_each_link_leads_to_an_existing_file_and_heading(page: Path) -> None:
    broken = []
    for link in LINK.findall(prose(page)):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_every_page_for_contributors_is_linked_from_the_contributing_guide() -> None:
    linked = {link.partition("#")[0] for link in LINK.findall(prose(ROOT / "CONTRIBUTING.md"))}
    pages = {name_of(path) for path in PAGES if path.parent.name == "contributing"}
    assert pages - linked == set()


def test_the_upgrade_guide_leaves_the_steps_of_each_release_to_the_changelog() -> None:
    guide = (ROOT / "docs/upgrade.md").read_text(encoding="utf-8")
    assert re.findall(r"\d+\.\d+\.\d+", guide) == []
    assert "../CHANGELOG.md" in LINK.findall(guide.partition("## Downgrade")[2])


def test_each_release_in_the_changelog_has_upgrade_steps_first_and_then_the_way_back() -> None:
    entries = re.findall(r"(?ms)^## \[(\S+)\](.*?)(?=^## |\Z)", prose(ROOT / "CHANGELOG.md"))
    assert entries
    for version, entry in entries:
        assert re.findall(r"(?m)^### (.+)", entry)[:2] == ["Upgrade steps", "Downgrade"], version


# --- commands ------------------------------------------------------------------------------------


class DocumentedCommand(NamedTuple):
    """A documented command line: its source, and the arguments after `rotator`."""

    where: str
    words: tuple[str, ...]


def command_lines(where: str, text: str) -> Iterator[DocumentedCommand]:
    """Yield each rotator command in a shell script, without pipes and redirections."""
    for line in text.replace("\\\n", " ").splitlines():
        try:
            lexer = shlex.shlex(line, posix=True, punctuation_chars="|&;>)")
            lexer.whitespace_split = True
            words = list(lexer)
        except ValueError:  # a multi-line quoted string, which no rotator command has
            continue
        part: list[str] = []
        for word in [*words, ";"]:
            if set(word) <= set("|&;>)"):
                yield from _call(where, part)
                part = []
            else:
                part.append(word)


def _call(where: str, words: list[str]) -> Iterator[DocumentedCommand]:
    for index, word in enumerate(words):
        if word == "rotator" or word.endswith("bin/rotator"):
            called = words[index + 1 :]
            if called and (index == 0 or word != "rotator"):
                yield DocumentedCommand(where, tuple(called))
                return


def documented_commands() -> Iterator[DocumentedCommand]:
    """Yield each rotator command in the documentation and in the commands' help."""
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for language, sample in FENCE.findall(text):
            if language in ("", "sh"):
                yield from command_lines(name_of(page), sample)
        for span in SPAN.findall(prose(page)):
            yield from command_lines(name_of(page), " ".join(span.split()).replace("\\|", " "))
    for command_path, command in every_command(cli, "rotator"):
        examples = re.findall(r"^ +(rotator .+?)(?: {3,}.*)?$", command.help or "", re.MULTILINE)
        yield from command_lines(f"{command_path} --help", "\n".join(examples))


def every_command(command: click.Command, name: str) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and all its subcommands, with their full names."""
    yield name, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child_name in command.list_commands(context):
            subcommand = command.get_command(context, child_name)
            assert subcommand is not None
            yield from every_command(subcommand, f"{name} {child_name}")


def usage_error(words: tuple[str, ...]) -> str | None:
    """Return the usage error for these arguments, or None if they parse."""
    command: click.Command = cli
    rest = list(words)
    context: click.Context | None = None
    try:
        while True:
            # Use the real context settings, because click caches a command's help option.
            context = click.Context(command, context, "rotator", **command.context_settings)
            _, rest, _ = command.make_parser(context).parse_args(rest)
            if not isinstance(command, click.Group) or not rest:
                return None
            subcommand = command.get_command(context, rest[0])
            if subcommand is None:
                return f"there is no command {rest[0]!r}"
            command, rest = subcommand, rest[1:]
    except click.UsageError as error:
        return error.format_message()


REMOVED_COMMANDS = {
    DocumentedCommand("CHANGELOG.md", ("member",)),
    DocumentedCommand("tests/README.md", ("member",)),
}
"""Commands that a page names only to say that they no longer exist."""


def test_each_documented_command_line_parses() -> None:
    shown = list(documented_commands())
    assert {"README.md", "docs/operations.md", "rotator rotate --help"} <= {
        example.where for example in shown
    }
    wrong = {
        example: error for example in shown if (error := usage_error(example.words)) is not None
    }
    assert wrong.keys() <= REMOVED_COMMANDS, wrong


def test_a_wrong_command_line_is_detected() -> None:
    lines = "rotator hold x --wy y\nrotator audit check\n/opt/bin/rotator stat | rotator run"
    calls = list(command_lines("here", lines))
    assert [call.words[0] for call in calls] == ["hold", "audit", "stat", "run"]
    assert [usage_error(call.words) is not None for call in calls] == [True, True, True, False]


def test_every_command_shows_examples_of_itself() -> None:
    without = [
        name
        for name, command in every_command(cli, "rotator")
        if not isinstance(command, click.Group) and f"  {name}" not in (command.help or "").replace('"$(', "  ")
    ]  # fmt: skip
    assert without == []


def test_every_click_command_is_reachable_from_the_command_line() -> None:
    modules = [import_module(module.name) for module in walk_packages(cli_path, "rotator.cli.")]
    written = {
        value
        for module in modules
        for value in vars(module).values()
        if isinstance(value, click.Command)
    }
    assert written == {command for _, command in every_command(cli, "rotator")}


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_each_documented_make_target_exists(page: Path) -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    text = page.read_text(encoding="utf-8")
    named = set(re.findall(r"(?:^|`)make ([a-z-]+)", text, re.MULTILINE))
    assert named - targets == set()


# --- samples and paths ---------------------------------------------------------------------------


def samples(language: str) -> list[tuple[str, str]]:
    return [
        (name_of(page), sample)
        for page in PAGES
        for fence_language, sample in FENCE.findall(page.read_text(encoding="utf-8"))
        if fence_language == language
    ]


def test_each_complete_configuration_in_the_docs_loads(tmp_path: Path) -> None:
    whole = []
    for where, sample in samples("toml"):
        tomllib.loads(sample)
        if "instance =" in sample:
            file = tmp_path / "config.toml"
            file.write_text(sample, encoding="utf-8")
            assert load(file).warnings == (), where
            whole.append(where)
    assert whole == ["docs/configuration.md"]


@pytest.mark.parametrize(
    "page",
    [
        "CONTRIBUTING.md",
        "SECURITY.md",
        "contributing/architecture.md",
        "contributing/design-decisions.md",
        "tests/README.md",
    ],
)
def test_each_path_in_the_developer_docs_exists(page: str) -> None:
    path_pattern = re.compile(r"(?:rotator|tests|docs|requirements|\.ci|deploy)/[\w./-]*")
    named = [span for span in SPAN.findall(prose(ROOT / page)) if path_pattern.fullmatch(span)]
    assert [name for name in named if not (ROOT / name).exists()] == []


# --- the Vault policy ----------------------------------------------------------------------------


def test_the_policy_on_the_security_page_is_what_vault_policy_prints(
    tmp_path: Path,
) -> None:
    ((_, policy),) = samples("hcl")
    config = tmp_path / "config.toml"
    ((_, small),) = [sample for sample in samples("toml") if sample[0] == "docs/configuration.md"]
    config.write_text(small, encoding="utf-8")
    result = run_cli("--config", config, "vault-policy")
    first, _, printed = result.stdout.partition("\n")
    assert first.startswith("# ")
    assert printed == policy


@pytest.mark.slow
def test_the_policy_on_the_security_page_is_enough_for_every_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, real_vault: VaultServer
) -> None:
    ((_, policy),) = samples("hcl")
    prefix = uuid.uuid4().hex
    policy = policy.replace("/apps/billing", f"/{prefix}/apps/billing-api")
    policy = policy.replace("rotator/data/prod", f"secret/data/{prefix}/state")
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    admin.sys.create_or_update_policy(prefix, policy)
    response = admin.auth.token.create(policies=[prefix], no_default_policy=True, ttl="1h")
    times = ShiftedClock()
    with Sandbox(now=times, seed=7) as sandbox:
        stand = Stand(tmp_path, sandbox, times)
        stand.environment["STAND_VAULT_TOKEN"] = response["auth"]["client_token"]
        for name, value in stand.environment.items():
            monkeypatch.setenv(name, value)
        text = stand.write(policy=QUICK, vault=real_vault.address).read_text()
        text = text.replace('"secret/rotator"', f'"secret/{prefix}/state"')
        stand.path.write_text(text.replace('"secret/apps/', f'"secret/{prefix}/apps/'))
        for words in (
            ("check",),
            ("run", "--once"),
            ("rotate", "billing-api"),
            ("hold", "billing-api", "--why", "lunch"),
            ("status",),
            ("plan",),
            ("rotate", "billing-api", "--compromised"),
            ("release", "billing-api"),
            ("retire", "billing-api"),
        ):
            result = stand.call(*words)
            assert result.exit_code == 0, (words, result.output)

        def finished() -> bool:
            stand.call("run", "--once")
            return not stand.document("status")["targets"][0]["retiring"]

        assert eventually(finished, "every old key is deleted")
        stand.close()
    admin.adapter.close()
