"""A change of one customer does no work for the others that can be saved."""

from rotator.core.customers import roster as roster_module
from rotator.core.customers.roster import decode_roster, encode_roster
from rotator.core.secret_size import measure_json_bytes
from rotator.engine.customers.registry import CustomerRegistry
from rotator.secret import SecretFields
from tests.unit.engine.customers.builders import CUSTOMERS, SHOP, by_name, vault_and_context


def test_the_other_customers_are_neither_decoded_nor_encoded_nor_rebuilt(monkeypatch):
    _, context = vault_and_context()
    registry = CustomerRegistry([SHOP], writable=True)

    def write(**entries):
        version = context.secrets.metadata("secret/shop").version
        context.secrets.write("secret/shop", SecretFields(CUSTOMERS | entries), version)
        registry.sync(context)
        return by_name(registry)

    write()
    before = write(c0={"plan": "pro", "state": "suspended"})
    calls = []
    for name in "_decode_customer", "_encode_access":
        original = getattr(roster_module, name)
        monkeypatch.setattr(
            roster_module, name, lambda value, call=original: calls.append(value) or call(value)
        )
    after = write(c0={"plan": "pro", "state": "active"})
    assert 0 < len(calls) < len(CUSTOMERS)
    assert [name for name in after if after[name] is not before[name]] == ["shop/c0"]


def test_an_entry_has_the_same_size_whether_or_not_it_is_reused():
    entry = {"state": "active", "since": "2026-01-01T00:00:00+00:00", "limit": 20}  # as from Vault
    increase = {"raise": {"limit": 30, "until": "2026-02-01T00:00:00+00:00"}}
    roster = decode_roster({"schema": 1, "members": {"a": entry, "b": entry | increase}})
    reused = encode_roster(roster, stored=roster.stored)
    assert measure_json_bytes(reused) == measure_json_bytes(encode_roster(roster))
