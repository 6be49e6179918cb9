"""``vault-policy``: the least Vault policy that a configuration needs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import click

from rotator.adapters.vault import MountedPath
from rotator.cli.app import Session
from rotator.cli.common.session import pass_session
from rotator.cli.output import document, say
from rotator.config import Config
from rotator.config.parsers import mount as as_mount
from rotator.errors import ConfigurationError
from rotator.services.selection import chosen_group
from rotator.wiring.vault_capabilities import (
    Right,
    needed,
    needed_beside_others,
    needed_to_show_spending,
    needed_to_sign_up,
    needed_to_uninstall,
)


@click.command("vault-policy")
@click.option("--read-only", is_flag=True, help="Only what `status`, `plan` and `spend` need.")
@click.option(
    "--mount",
    "mounts",
    multiple=True,
    metavar="MOUNT",
    help="A KV engine with a slash in its mount path, such as team/kv. Repeatable.",
)
@click.option("--sign-up", metavar="GROUP", help="Only what a service needs to add customers.")
@click.option("--uninstall", is_flag=True, help="Also what `uninstall` needs.")
@click.option("--json", "as_json", is_flag=True, help="Print the policy in Vault's JSON form.")
@pass_session
def vault_policy(
    session: Session,
    *,
    read_only: bool,
    mounts: tuple[str, ...],
    sign_up: str | None,
    uninstall: bool,
    as_json: bool,
) -> None:
    """Print the least Vault policy that rotator needs for this configuration. Sends nothing.

    The policy names each path, so write it again when you add a target. For a group it has one
    wildcard, which fits all customers.
    Applications need a policy of their own to read their secrets.

    \b
    Examples:
      rotator vault-policy | vault policy write rotator -
      rotator vault-policy --json > rotator-policy.json
      rotator vault-policy --read-only    for a token that changes nothing
      rotator vault-policy --mount team/kv
      rotator vault-policy --sign-up customers | vault policy write sign-up -
      rotator vault-policy --uninstall | vault policy write rotator -
    """
    config = session.config()
    places = _places(config, mounts)
    if sign_up is None:
        rights = needed(config, places, read_only=read_only)
        optional = () if read_only else needed_beside_others(config, places)
        if_wanted = "If another configuration has the same `vault.state`, add these lines"
    else:
        rights = needed_to_sign_up(chosen_group(config, sign_up), places)
        optional = (needed_to_show_spending(config, places),)
        if_wanted = "To show customers what they spent, add this line"
    if uninstall:
        rights, optional = needed_to_uninstall(config, places), ()
    _refuse_templates((*rights, *optional))
    if as_json:
        paths = {right.path: {"capabilities": list(right.capabilities)} for right in rights}
        document({"path": paths})
        return
    who = "`rotator status`, `plan` and `spend` need" if read_only else "rotator needs"
    if sign_up is not None:
        who = "a sign-up service needs"
    for line in _lines(config, rights, who):
        say(line, fold=False)
    if optional:
        say(f"# {if_wanted} without the #:", fold=False)
    for right in optional:
        say(f"# {_line(right)}", fold=False)


def _places(config: Config, mounts: tuple[str, ...]) -> Callable[[str], MountedPath]:
    """Return where mounts end: at the first slash, unless ``--mount`` names a longer one.

    Refuse a ``--mount`` that no path uses.
    """
    try:
        longest_first = sorted(map(as_mount, mounts), key=len, reverse=True)
    except ValueError as error:
        raise ConfigurationError((f"--mount: {error}",)) from None
    unused = set(longest_first)

    def locate(path: str) -> MountedPath:
        named = (each for each in longest_first if path.startswith(f"{each}/"))
        mount = next(named, path.partition("/")[0])
        unused.discard(mount)
        return MountedPath(mount, path[len(mount) + 1 :])

    needed(config, locate)
    if unused:
        told = ", ".join(sorted(unused))
        raise ConfigurationError((f"--mount: the configuration has no path in {told}",))
    return locate


def _refuse_templates(rights: Iterable[Right]) -> None:
    problems = tuple(
        f"{', '.join(right.purposes)}: {right.path}: has {{{{ or ${{, which is a template in a "
        "Vault policy: choose another path"
        for right in rights
        if "{{" in right.path or "${" in right.path
    )
    if problems:
        raise ConfigurationError(problems)


def _lines(config: Config, rights: tuple[Right, ...], who: str) -> Iterator[str]:
    yield f"# The least that {who} in Vault, for {config.source}."
    if config.vault.namespace is not None:
        yield f"# Write it in the namespace {config.vault.namespace}."
    shown: tuple[str, ...] = ()
    for right in rights:
        if right.purposes != shown:
            yield f"# {', '.join(right.purposes)}"
        shown = right.purposes
        yield _line(right)


def _line(right: Right) -> str:
    rest = ", ".join(f'"{capability}"' for capability in right.capabilities)
    path = right.path.replace("\\", "\\\\").replace('"', '\\"')
    return f'path "{path}" {{ capabilities = [{rest}] }}'
