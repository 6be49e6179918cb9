"""A change of one customer does no work for the others that can be saved."""

from rotator.core.customers import roster as roster_module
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
