"""The previous release ignores the receipts of imports, and its Vault policy covers them."""

import re

from tests.compatibility.history import PREVIOUS
from tests.support.scenarios.customers import GROUP


def test_a_second_edit_applies_beside_the_previous_release_and_undoes_none_of_its_changes(
    stand, released
):
    def earlier(*words):
        result = stand.run(*words, PYTHONPATH=str(released(PREVIOUS)))
        assert result.returncode == 0, result.stderr
        return result.stdout

    def import_limit(limit):
        return stand.call("customer", "import", "-", stdin=export.replace("20.0", limit)).exit_code

    stand.write([], more=GROUP)
    policy = earlier("vault-policy")
    rules = re.findall(r'^path "(.+)" \{ capabilities = \[(.+)\] \}$', policy, re.MULTILINE)
    vault = stand.sandbox.vault
    vault.add_policy("old", {path: set(re.findall(r"\w+", names)) for path, names in rules})
    stand.environment["STAND_VAULT_TOKEN"] = vault.add_token(("old",))
    earlier("customer", "add", "acme", "beta", "--limit", "20")
    export = earlier("customer", "list", "--csv")

    assert [import_limit("500"), import_limit("50")] == [0, 0]
    for command in ("run --once", "status", "spend", "audit verify", "customer suspend acme"):
        earlier(*command.split())
    assert import_limit("60") == 3
    entries = vault.read("customers")["data"]
    assert (entries["acme"]["state"], entries["acme"]["limit"]) == ("suspended", 50)
    assert entries["beta"]["limit"] == 60
