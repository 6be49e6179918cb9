"""``rotator vault-policy``: print the least-privilege Vault policy for a configuration."""

from __future__ import annotations

import click

from rotator.cli.app import CliSession
from rotator.cli.common.session import pass_session
from rotator.cli.output import echo, print_json
from rotator.services.vault_policy import VaultPolicyRequest, generate_vault_policy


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
    session: CliSession,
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
    request = VaultPolicyRequest(
        read_only=read_only, mounts=mounts, sign_up_group=sign_up, uninstall=uninstall
    )
    policy = generate_vault_policy(session.load_config(), request)
    if as_json:
        print_json(policy.to_json())
        return
    for line in policy.to_hcl_lines():
        echo(line, wrap=False)
