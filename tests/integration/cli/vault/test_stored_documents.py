"""Every stored document is declared, and none expires under `delete_version_after`."""

from datetime import timedelta

import pytest

from rotator.engine.storage.catalog import STORED_DOCUMENTS
from tests.support.documents import assert_documents_declared, find_undeclared
from tests.support.stand import FIELD, Stand

pytestmark = pytest.mark.usefixtures("fixed_date")

GROUP = """
[[group]]
name = "shop"
members = "secret/shop/list"
secret = "secret/shop/keys/{member}"
policy = "standard"
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_set_later", [False, True])
def test_no_document_expires(stand: Stand, advance_clock, is_set_later: bool) -> None:
    vault = stand.sandbox.vault
    if is_set_later:
        stand.install()
    vault.delete_version_after[""] = timedelta(days=4)
    old = stand.make_key()
    stand.put(old)
    file = stand.folder / "app.env"
    file.touch(0o600)
    file.write_text(f"{FIELD}={old}\n")
    stand.write(more=GROUP)
    stand.path.write_text(f'{stand.path.read_text()}imported_from = ["{file}"]\n')
    vault.write("shop/list", {"ada": {}})
    stand.call("run", "--once")
    stand.call("rotate", "billing-api")
    stand.write([], more=GROUP)
    # Only rare events write the remaining documents.
    for template in STORED_DOCUMENTS:
        name = template.replace("$target", "billing-api")
        if "$" not in name and f"rotator/{name}" not in vault.secrets:
            vault.write(f"rotator/{name}", {})

    for _ in range(2):
        advance_clock(timedelta(days=3, hours=1))
        stand.call("run", "--once")

    current = {
        path.removeprefix("rotator/"): versions[max(versions)]
        for path, versions in vault.secrets.items()
        if path.startswith("rotator/")
    }
    assert {"targets/shop/ada", "groups/shop/secret/shop/list"} <= current.keys()
    assert current["spend/delivery-billing-api"].data["imported_from"] == [str(file)]
    assert not find_undeclared(current)
    assert not [name for name, version in current.items() if version.deleted(stand.times())]


def test_an_undeclared_document_fails_the_test_that_writes_it(stand: Stand) -> None:
    stand.sandbox.vault.write("rotator/spend/novelty", {})
    with pytest.raises(AssertionError, match="spend/novelty"):
        assert_documents_declared(stand)
    del stand.sandbox.vault.secrets["rotator/spend/novelty"]
