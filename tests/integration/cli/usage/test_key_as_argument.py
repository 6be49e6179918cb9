"""An operator pastes a key where a command expects a file or a name, and no output repeats it."""

import click
import pytest

from rotator.cli.app import cli
from rotator.redaction import mask_keys

KEY = "sk-or-v1-" + "0123456789abcdef" * 4

ACCEPTING_OPTIONS = {"--proxy", "--management-key", "--keep"}
"""With a key as their value, these would look up a host or start a server instead of failing."""

REQUIRED_VALUES = {"name": ["billing-api"], "names": ["acme"], "why": ["--why", "test"]}

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/keys/{member}"
policy = "standard"
"""


def list_command_lines(command, words, base_url):
    """Yield command lines with the key in the place of each argument and of each option's value."""
    options = {name for parameter in command.params for name in parameter.opts}
    start = [*words, *(("--base-url", base_url) if "--base-url" in options else ())]
    if not any(isinstance(parameter, click.Argument) for parameter in command.params):
        yield [*start, KEY]
    for chosen in command.params:
        if getattr(chosen, "is_flag", False) or ACCEPTING_OPTIONS & set(chosen.opts):
            continue
        line = list(words if "--base-url" in chosen.opts else start)
        for parameter in command.params:
            if parameter is chosen:
                line += [KEY] if isinstance(parameter, click.Argument) else [parameter.opts[0], KEY]
            elif parameter.required:
                line += REQUIRED_VALUES.get(parameter.name, ["missing"])
        line += [] if words else ["status"]
        yield line
        if "--json" in options:
            yield [*line, "--json"]
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            yield from list_command_lines(subcommand, [*words, name], base_url)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["embedded", pytest.param("stand", marks=pytest.mark.slow)])
def test_no_command_repeats_a_key_that_was_given_as_an_argument(request, monkeypatch, store):
    stand = request.getfixturevalue(store)
    stand.write(more=GROUP)
    assert stand.call("run", "--once").exit_code == 0
    environment = {
        "HOME": str(stand.folder),
        "OPENROUTER_MANAGEMENT_KEY": stand.sandbox.management_key,
        "VAULT_ADDR": stand.sandbox.vault_url,
        "VAULT_TOKEN": stand.sandbox.vault_token,
    }
    repeated = []
    for number, line in enumerate(list_command_lines(cli, [], stand.sandbox.openrouter_url)):
        # Some commands create a file with the key as its name, which later commands must not find.
        (directory := stand.folder / str(number)).mkdir()
        monkeypatch.chdir(directory)
        result = stand.call(*line, **environment)
        if KEY[-24:-8] in f"{result.output}{result.exception}":
            repeated.append(" ".join(line).replace(KEY, "KEY"))
    assert number > 100
    assert not repeated, "\n".join(repeated)


@pytest.mark.parametrize("key", [KEY, KEY[:40], KEY.upper(), f"sk-or-{KEY[-32:]}"])
def test_a_key_is_masked_even_if_it_is_incomplete_or_has_another_format(key):
    assert mask_keys(f"/home/{key}: no such file") == "/home/sk-or-***: no such file"


@pytest.mark.parametrize(
    "text", ["sk-or-v1-0e6...1c96", "keys begin with sk-or-", "task-or-0123456789abcdef"]
)
def test_a_masked_key_and_a_similar_name_stay_readable(text):
    assert mask_keys(text) == text
