"""What the liveness job does not take for a loss of the state."""

from datetime import timedelta

import pytest

from rotator.daemon.jobs import Job
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.stand import eventually

DOCUMENT = "rotator/installation"

pytestmark = pytest.mark.slow


def run_liveness_job(daemon):
    job = daemon._jobs[Job.LIVENESS]
    eventually(lambda: not job._thread, "the previous run has ended")
    job.start()
    eventually(lambda: not job._thread, "the job has ended")
    return daemon.state.lost_state_warning


def test_a_sealed_vault_is_no_loss(stand):
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.sandbox.vault.sealed = True
        assert run_liveness_job(daemon) is None


def test_an_expired_document_is_recreated_and_only_a_purged_one_is_lost(stand):
    vault = stand.sandbox.vault
    vault.delete_version_after[DOCUMENT] = timedelta(minutes=5)
    stand.call("run", "--once")
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.times.shift += timedelta(minutes=6)
        assert run_liveness_job(daemon) is None
        assert vault.read(DOCUMENT)["data"]["id"] == daemon.state.context.identity.installation
        del vault.secrets[DOCUMENT]
        assert "`rotator adopt --all`" in run_liveness_job(daemon)


def test_a_copy_that_is_refreshed_from_its_original_has_lost_nothing(stand):
    stand.call("run", "--once")
    original = stand.sandbox.vault.read(DOCUMENT)["data"]
    text = stand.path.read_text().replace('instance = "test"', 'instance = "staging"')
    stand.path.write_text(text.replace("[vault]\n", '[vault]\ncopy_of = "test"\n'))
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.sandbox.vault.write(DOCUMENT, original)
        assert run_liveness_job(daemon) is None
        assert stand.sandbox.vault.read(DOCUMENT)["data"]["copied_from"] == original["id"]
