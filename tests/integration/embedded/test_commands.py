"""Commands work on the embedded store as they do on Vault."""


def test_a_key_is_created_rotated_and_rolled_back_without_vault(embedded):
    assert embedded.call("run", "--once").exit_code == 0
    first = embedded.value()
    assert embedded.file().read_text() == f"OPENROUTER_API_KEY={first}\n"
    assert embedded.document("rotate", "billing-api")["targets"][0]["new"] == embedded.served()
    assert embedded.value() != first
    assert embedded.call("rollback", "billing-api").exit_code == 0
    assert embedded.value() == first
    assert embedded.document("status")["targets"][0]["state"] == "ok"
    assert not embedded.sandbox.vault.secrets
