"""A restored or copied production Vault that is used with the same management key."""

from collections.abc import Iterator
from copy import deepcopy
from datetime import timedelta
from pathlib import Path

import pytest

from rotator.adapters.clock import SystemClock
from rotator.sandbox.server import Sandbox
from tests.support.stand import QUICK, Stand

NAMES = ("billing", "search", "chat")
DAY = timedelta(days=1)


class Installations:
    """Production, and a copy of its Vault on the same account."""

    def __init__(self, folder: Path, production: Stand, copy: Sandbox) -> None:
        self.production = production
        production.write(NAMES, QUICK)
        assert production.call("run", "--once").exit_code == 0
        production.times.shift += DAY
        copy.vault.secrets = deepcopy(production.sandbox.vault.secrets)
        self.staging = Stand(folder, copy, production.times)
        self.staging.environment["STAND_MANAGEMENT_KEY"] = production.sandbox.management_key
        self.configure_staging()

    def configure_staging(self, instance: str = "test", copy_of: str | None = None) -> None:
        staging = self.staging
        staging.write(NAMES, QUICK, openrouter=self.production.sandbox.openrouter_url)
        text = staging.path.read_text().replace('instance = "test"', f'instance = "{instance}"')
        if copy_of is not None:
            text = text.replace("[vault]\n", f'[vault]\ncopy_of = "{copy_of}"\n')
        staging.path.write_text(text)

    def run(self, times: int = 1) -> None:
        """Run both installations `times` times, an hour apart."""
        for _ in range(times):
            self.production.times.shift += timedelta(hours=1)
            for stand in (self.production, self.staging):
                stand.call("run", "--once")

    def works(self, key_hash: str) -> bool:
        return self.production.sandbox.account.works(key_hash)


@pytest.fixture
def installations(
    stand: Stand, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Installations]:
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    folder = tmp_path / "staging"
    folder.mkdir()
    with Sandbox(now=stand.times) as copy:
        environments = Installations(folder, stand, copy)
        yield environments
        environments.staging.close()


@pytest.mark.slow
def test_original_and_copy_keep_their_keys_and_one_confirmation_on_the_copy_suffices(
    installations: Installations,
) -> None:
    production, staging = installations.production, installations.staging
    old = {name: production.served(name) for name in NAMES}
    assert production.call("rotate", "--all").exit_code == 0
    assert staging.call("rotate", "--all").exit_code == 0
    installations.run(times=4)
    served = {name: (production.served(name), staging.served(name)) for name in NAMES}
    for name in NAMES:
        assert all(map(installations.works, (*served[name], old[name]))), name
    for stand in (production, staging):
        for command in ("status", "plan", "check"):
            result = stand.call(command)
            assert result.exit_code == 3, result.output
            assert "`rotator adopt --all`" in result.output
            assert 'copy_of = "test"' in result.output
            assert result.output.count("adopt --all") == 1, "one answer, not one for each target"

    installations.configure_staging("staging", copy_of="test")
    installations.run(times=6)
    for name in NAMES:
        production_key, theirs = production.served(name), staging.served(name)
        assert production_key == served[name][0]
        assert theirs not in (served[name][1], production_key)
        assert installations.works(production_key)
        assert installations.works(theirs)
        assert not installations.works(old[name]), "old keys go again"
        assert not installations.works(served[name][1]), "production clears up what the copy left"
    for stand in (production, staging):
        result = stand.call("status")
        assert result.exit_code == 0, result.output
        assert stand.call("check").exit_code == 0


@pytest.mark.slow
def test_a_copy_with_its_own_instance_name_changes_nothing_until_an_operator_confirms_it(
    installations: Installations,
) -> None:
    production, staging = installations.production, installations.staging
    installations.configure_staging("staging")
    before = staging.state()
    for words in (("run", "--once"), ("rotate", "--all"), ("retire", "billing")):
        result = staging.call(*words)
        assert result.exit_code == 3, result.output
        assert 'copy_of = "test"' in result.output
    assert staging.state() == before
    assert staging.document("status", code=3)["question"]
    installations.configure_staging("staging", copy_of="test")
    assert "(borrowed)" in staging.call("plan").output
    installations.run()
    assert all(production.served(name) != staging.served(name) for name in NAMES)
    assert all(installations.works(production.served(name)) for name in NAMES)


@pytest.mark.slow
def test_a_copy_that_is_recreated_every_night_needs_no_further_confirmation(
    installations: Installations,
) -> None:
    production, staging = installations.production, installations.staging
    installations.configure_staging("staging", copy_of="test")
    installations.run()
    yesterday = {name: staging.served(name) for name in NAMES}
    staging.sandbox.vault.secrets = deepcopy(production.sandbox.vault.secrets)
    production.times.shift += DAY
    installations.run(times=4)
    for name in NAMES:
        assert staging.served(name) not in (production.served(name), yesterday[name])
        assert installations.works(staging.served(name))
        assert installations.works(production.served(name))
        assert not installations.works(yesterday[name]), "nobody needs it any more"
    assert staging.call("status").exit_code == production.call("status").exit_code == 0


@pytest.mark.slow
def test_after_a_restore_one_command_takes_over_what_the_backup_does_not_know(
    installations: Installations,
) -> None:
    production = installations.production
    backup = deepcopy(production.sandbox.vault.secrets)
    production.call("rotate", "--all")
    newer = {name: production.served(name) for name in NAMES}
    production.times.shift += timedelta(hours=1)
    production.sandbox.vault.secrets = backup
    assert production.call("run", "--once").exit_code == 3
    assert "`rotator adopt --all`" in production.call("status").output
    assert production.call("adopt", "--all").exit_code == 0
    assert production.call("status").exit_code == 0
    for _ in range(4):
        production.times.shift += timedelta(hours=1)
        assert production.call("run", "--once").exit_code == 0
    for name in NAMES:
        assert not installations.works(newer[name])
        assert installations.works(production.served(name))


@pytest.mark.slow
def test_lost_state_is_not_treated_as_a_new_installation(installations: Installations) -> None:
    production = installations.production
    secrets = production.sandbox.vault.secrets
    for path in [file for file in secrets if file.startswith("rotator/")]:
        del secrets[path]
    before, keys = production.served("billing"), set(production.issued())
    for words in (("check",), ("plan",), ("run", "--once")):
        result = production.call(*words)
        assert result.exit_code == 3, result.output
        assert "3 working keys" in result.output
        assert "`rotator adopt --all`" in result.output
    assert set(production.issued()) == keys
    assert production.call("adopt", "--all").exit_code == 0
    assert production.call("run", "--once").exit_code == 0
    assert production.served("billing") == before
    production.call("rotate", "billing")
    for _ in range(4):
        production.times.shift += timedelta(hours=1)
        production.call("run", "--once")
    assert not installations.works(before), "it is known as an old key of this installation"
