"""``init``: write a first configuration for the keys that are already in Vault."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import click
from click.core import ParameterSource

from rotator.adapters.clock import SystemClock
from rotator.adapters.logs import configure_logging
from rotator.adapters.vault import VaultClient, VaultLedgerStore, VaultSearch, as_meant
from rotator.cli import exit_codes
from rotator.cli.app import Session, tell
from rotator.cli.commands.init.discovery import Found, search_vault, starts_of, what_is_left
from rotator.cli.commands.init.files import audit_file, keep_key, refuse_unusable, write_new
from rotator.cli.commands.init.prompts import Access, access_given, account_keys, open_vault
from rotator.cli.common.session import pass_session
from rotator.cli.common.standalone import USUAL_URL, VARIABLE, base_url_option
from rotator.cli.output import counted, safe, say, warn
from rotator.config import SecretSource
from rotator.config.generator import USUAL_FIELD, First, fits, written
from rotator.core.formatting import few
from rotator.core.keys.discovery import Discovery, FirstTarget, Place, discover, to_be_made
from rotator.core.keys.model import IssuedKey
from rotator.engine.observation.discovery import groups_in
from rotator.errors import Refused, ServiceError
from rotator.wiring.state_path import (
    USUAL_MOUNT,
    State,
    existing_state,
    new_state,
    writable_mounts,
)

_NEW_ENGINE = f"`vault secrets enable -path={USUAL_MOUNT} kv-v2`"


@click.command()
@click.argument("paths", nargs=-1, metavar="[PATH...]")
@click.option(
    "--from", "start", metavar="PATH", help="Go on with this secret, after an interrupted search."
)
@base_url_option(help="Where OpenRouter is.")
@click.option("--yes", is_flag=True, help="Do not ask, and use the default answers.")
@pass_session
@click.pass_context
def init(
    ctx: click.Context,
    session: Session,
    *,
    paths: tuple[str, ...],
    start: str | None,
    base_url: str,
    yes: bool,
) -> int:
    """Look for keys of your OpenRouter account in Vault, and write a configuration for them.

    PATH is where to look, such as `secret/apps`; without one, it is every KV engine that you may list.
    The configuration is config.toml in this directory, or the file that --config names.

    This changes nothing in Vault or at OpenRouter. It uses OPENROUTER_MANAGEMENT_KEY and the variables
    of the `vault` or `bao` command, such as VAULT_ADDR and VAULT_TOKEN, and asks for what is missing.
    Vault's own audit log shows each secret that it reads.

    \b
    Examples:
      rotator init
      rotator init secret/apps
      rotator --config ./config.toml init --yes secret/apps/billing
    """
    named = ctx.find_root().get_parameter_source("path")
    file = (Path("config.toml") if named is ParameterSource.DEFAULT else session.path).absolute()
    refuse_unusable(file)
    access = access_given(ask=not yes and sys.stdin.isatty())
    configure_logging(session.log_level or "critical", "auto")
    keys = account_keys(access, base_url)
    try:
        with closing(open_vault(access)) as vault:
            search = VaultSearch(vault, SystemClock())
            engines = search.engines()
            paths = tuple(as_meant(vault, path.strip("/")) for path in paths)
            starts = starts_of(paths, engines)
            mounts = [mount for mount, kind in engines.items() if kind == "kv-v2"]
            # Asked first, so that what is found can be written even if Vault goes away meanwhile.
            state = existing_state(vault, mounts, (), keys.values())
            writable = writable_mounts(vault, mounts)
            found = search_vault(search, starts, start, keys)
            if found.states and not found.why:
                state = existing_state(vault, mounts, found.states, keys.values())
            discovery = _discovery(found, keys, state)
            if state is not None:
                with suppress(Refused, ValueError):  # `status` names customers without a group
                    groups = groups_in(VaultLedgerStore(vault, state.prefix), keys)
                    discovery = replace(discovery, targets=(*discovery.targets, *groups))
            options = ("--base-url", base_url) if base_url != USUAL_URL else ()
            left = what_is_left(file, found, (*options, *paths)) if found.left else ""
            if not discovery.targets:
                if left:
                    warn(left)
                    return exit_codes.FAILURE
                target = _first_target(paths, mounts, found.folders, ask=not yes)
                target = replace(target, secret=as_meant(vault, target.secret))
                say(f"rotator will make a first key in {target.secret}.")
                discovery = replace(discovery, targets=(target,))
            secrets = [each.secret for each in discovery.targets]
            state = state or new_state(writable, secrets, keys.values(), SystemClock().now())
            if not found.why:
                _tell_missing_rights(vault, secrets)
    except ServiceError as error:
        if error.to_do:
            warn(access.reword(str(error)))
            return exit_codes.FAILURE
        return tell(error)
    key = SecretSource(env=VARIABLE)
    if access.typed_key:
        key = SecretSource(file=keep_key(access.management_key))
        say(f"The management key is in {key.file}, which only you can read.")
    first = First(
        instance=state.instance,
        management_key=key,
        address=access.vault.address,
        token=access.token_from,
        state=state.prefix,
        audit=audit_file(file),
        targets=discovery.targets,
        base_url=base_url if base_url != USUAL_URL else None,
        namespace=access.vault.namespace,
        ca_cert=access.vault.ca_cert,
        client_cert=access.vault.client_cert,
        client_key=access.vault.client_key,
        tls_server_name=access.vault.tls_server_name,
        proxy=access.proxy,
        notes=(*discovery.notes, *([left] if left else [])),
    )
    write_new(file, written(first))
    _tell_what_next(file, first, state, access, named, has_engine=USUAL_MOUNT in mounts)
    if left:
        warn(left)
    return exit_codes.FAILURE if left else exit_codes.DONE


def _discovery(found: Found, keys: Mapping[str, IssuedKey], state: State | None) -> Discovery:
    """Say what was found, and return it."""
    places = [each for each in found.places if fits(each)]
    installation = state.installation if state is not None else None
    discovery = discover(places, keys, installation, SystemClock().now())
    for note in discovery.notes:
        say(note)
    if odd := [str(each) for each in found.places if not fits(each)]:
        say(f"No target for {few(odd)}: a configuration cannot have such a name.")
    return discovery


def _first_target(
    paths: tuple[str, ...], mounts: list[str], folders: Collection[str], *, ask: bool
) -> FirstTarget:
    """Return a target for a secret that is to get a first key."""
    inside = [path.strip("/") for path in paths if path.strip("/") not in mounts]
    for_applications = [each for each in mounts if each != USUAL_MOUNT]
    secret = inside[0] if inside else f"{(*for_applications, 'secret')[0]}/apps/openrouter"
    if secret in folders:
        secret = f"{secret}/openrouter"
    if ask and not sys.stdin.isatty():
        told = f"`rotator init --yes {shlex.quote(secret)}`"
        raise click.UsageError(
            f"no secret has a key yet: name one for the first key, such as {told}"
        )
    while True:
        if ask:
            question = "Which secret should get a first key?"
            secret = click.prompt(question, default=safe(secret), err=True).strip().strip("/")
        if fits(Place(secret, USUAL_FIELD, "")):
            return to_be_made(secret, USUAL_FIELD)
        told = f"{secret} cannot be used: name a KV engine and a path, such as secret/apps/billing"
        if not ask:
            raise click.UsageError(told)
        warn(told)


def _tell_missing_rights(vault: VaultClient, secrets: Iterable[str]) -> None:
    """Say so if rotator could not write with this token."""
    places = {secret: vault.locate(secret).data for secret in secrets}
    rights = vault.capabilities(places.values())
    if rights is None:
        return
    closed = [
        each for each, place in places.items() if not rights[place] & {"create", "update", "root"}
    ]
    if closed:
        say(
            f"Your token may not write {few(closed)}: before `rotator run`, give it the rights that "
            "`rotator vault-policy` prints."
        )


def _tell_what_next(
    file: Path,
    first: First,
    state: State,
    access: Access,
    named: ParameterSource | None,
    *,
    has_engine: bool,
) -> None:
    if state.installation is not None:
        say(
            f"{state.prefix} has the data of a rotator, {state.instance}: the configuration continues with it. "
            "If it had policies or hooks of its own, add them."
        )
    if state.others:
        say(
            f"There is another one at {few(state.others)}; `state` and `instance` say which one is meant."
        )
    if (
        state.installation is None
        and state.writable
        and not state.prefix.startswith(f"{USUAL_MOUNT}/")
    ):
        say(
            f"rotator's own data will be in {state.prefix}. If applications can write there, first create an engine "
            f'for it, with {_NEW_ENGINE}, and set `state` to "{USUAL_MOUNT}/{state.instance}".'
        )
    if not state.writable and has_engine:
        say(
            f"Your token cannot write {state.prefix}: before `rotator run`, give it the policy that "
            "`rotator vault-policy` prints."
        )
    say()
    groups = sum(bool(each.members) for each in first.targets)
    count = counted(len(first.targets) - groups, "target")
    count += f" and {counted(groups, 'group')} of customers" if groups else ""
    say(f"Wrote {file} with {count}. Nothing was changed in Vault or at OpenRouter.")
    for group in first.targets:
        if group.members and not group.unlimited and group.key and group.key.limit_reset is None:
            warn(
                f"new customers of the group {group.name} get no spending limit until you set `key` in its "
                "[[group]] table: do that before `rotator run`"
            )
    say("Next, type:")
    say()
    if not state.writable and not has_engine:
        say(f"  {_NEW_ENGINE.strip('`')}", fold=False)
    if access.typed_token:
        variable = access.token_from.env
        say(f"  read -rs {variable} && export {variable}    # then paste your token", fold=False)
    if named is not ParameterSource.ENVIRONMENT:
        say(f"  export ROTATOR_CONFIG={shlex.quote(str(file))}", fold=False)
    say("  rotator plan          # what will happen, and why", fold=False)
    say("  rotator run --once    # does what is due now, such as a first key", fold=False)
    say()
    say(
        "To keep rotator running, continue with this file. It belongs to the keys that rotator makes."
    )
    say()
    say("  with systemd     docs/install-systemd.md", fold=False)
    say("  in a container   docs/install-container.md", fold=False)
    say("  on Kubernetes    docs/install-kubernetes.md", fold=False)
    say("  in a terminal    rotator run", fold=False)
