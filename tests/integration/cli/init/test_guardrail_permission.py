"""`init` and `add` say if the management key cannot make routine rotations."""

import pytest

from rotator.sandbox.server import Sandbox
from tests.integration.cli.init.newcomer import Newcomer
from tests.support.scenarios.access import custom
from tests.support.stand import ORGANIZATION_ID

pytestmark = pytest.mark.slow

WARNING = "Routine rotations will fail, because the management key may not read guardrail"
CASES = pytest.mark.parametrize(
    ("organization", "withheld", "warns"),
    [
        (None, "Guardrails", True),
        (ORGANIZATION_ID, "policies", True),
        (None, "policies", False),
        (ORGANIZATION_ID, "BYOK provider keys", False),
    ],
)


@pytest.fixture
def newcomer(tmp_path, organization, withheld):
    with Sandbox(seed=7, organization_id=organization) as sandbox:
        if withheld == "policies":
            sandbox.account.deviations.policies_forbidden = True
        else:
            sandbox.account.access = custom(without=[withheld])
        newcomer = Newcomer(tmp_path, sandbox)
        newcomer.environment |= {"XDG_DATA_HOME": None, "XDG_CONFIG_HOME": None}
        yield newcomer


def assert_warning(result, warns):
    printed = " ".join(result.output.split())
    assert result.exit_code == 0, printed
    assert printed.count(WARNING) == printed.count('`key.guardrail = "none"`') == warns


@CASES
def test_init_and_the_addition_of_a_vault_secret(newcomer, warns):
    newcomer.sandbox.vault.write("apps/chat", {"OPENROUTER_API_KEY": newcomer.make_key()})
    assert_warning(newcomer.call("--yes"), warns)
    newcomer.sandbox.vault.write("apps/shop", {"OPENROUTER_API_KEY": newcomer.make_key()})
    assert_warning(newcomer.rotator("add", "secret/apps/shop", "--yes"), warns)


@CASES
def test_the_addition_of_a_file(newcomer, warns):
    newcomer.environment["VAULT_ADDR"] = None
    base_url = ("--base-url", newcomer.sandbox.openrouter_url)
    for name in ("first", "second"):
        file = newcomer.folder / f"{name}.env"
        file.touch(0o600)
        file.write_text(f"OPENROUTER_API_KEY={newcomer.make_key()}\n")
        assert_warning(newcomer.rotator("add", str(file), "--yes", *base_url), warns)
