"""Every guarantee in docs/rotation.md has tests that `.ci/run` runs."""

import re
import subprocess
import sys

import pytest

from tests.support.docs.guides import section_of
from tests.support.paths import ROOT

FAULT_TABLE = "unit/engine/resilience/test_fault_table.py::test_a_single_fault_at_any_call_violates_no_invariant"
KILLS = "e2e/test_killed_at_each_step.py::test_a_restarted_daemon_recovers_from_a_kill_at_any_step"
CHAOS = "chaos/test_chaos.py::test_no_call_fails_and_no_key_is_orphaned_when_daemons_are_killed_repeatedly"
EMBEDDED_CHAOS = "chaos/test_chaos.py::test_no_call_fails_and_no_key_is_orphaned_when_two_daemons_share_the_embedded_store"

TESTS = {
    "A routine rotation fails no request": [
        CHAOS,
        EMBEDDED_CHAOS,
        "compatibility/test_upgrade_and_downgrade.py::test_a_downgrade_finishes_every_stage_without_a_failed_application_call",
    ],
    "A key that is in use is not revoked": [
        FAULT_TABLE,
        "unit/engine/observation/test_unobserved_targets.py::test_a_command_checks_what_other_targets_serve_just_before_a_removal",
        "applications/test_wait_for_proof.py::test_weekly_jobs_on_vault_that_do_not_reload_lose_no_request",
    ],
    "Every target recovers automatically": [FAULT_TABLE, KILLS],
    "The daemon replaces a deleted key within three minutes": [
        "applications/test_revocation_drill.py::test_the_application_works_again",
        "applications/test_revocation_drill.py::test_the_daemon_replaces_a_deleted_key_within_three_minutes_among_2000_keys",
    ],
    "No key is orphaned": [FAULT_TABLE, KILLS, CHAOS, EMBEDDED_CHAOS],
    "Two processes never both replace the same served key": [
        "unit/engine/resilience/test_two_processes.py::test_a_process_that_was_paused_at_any_call_violates_no_invariant",
        "e2e/test_replicas.py::test_a_daemon_that_was_paused_until_its_claims_expired_does_no_harm_when_resumed",
    ],
    "rotator changes only the keys and fields that it manages": [
        FAULT_TABLE,
        "integration/cli/rotate/test_rotate.py::test_other_fields_of_the_secret_stay",
    ],
    "rotator never changes a [borrowed key]": [
        "integration/ownership/test_two_installations.py::test_a_copy_changes_no_key_of_the_original_apart_from_the_two_exceptions",
    ],
    "rotator stops making changes if it cannot trust what it sees": [
        "unit/engine/observation/test_resync.py::test_a_listing_rejected_as_unauthorized_blocks_all_writes",
        "unit/engine/observation/test_manual_changes.py::test_a_management_key_of_another_account_stops_everything",
        "applications/test_revocation_drill.py::test_a_management_key_of_another_account_creates_no_key_and_is_reported",
        "integration/adapters/openrouter/test_listing.py::test_a_listing_fails_if_the_server_ignores_the_offset",
        FAULT_TABLE,
    ],
    "Clock skew does not revoke a key": [
        "unit/core/planner/test_retirement.py::test_nothing_is_disabled_or_deleted_while_a_blocker_applies",
        "unit/engine/resilience/test_clock_skew.py::test_a_quarantine_does_not_begin_before_the_disable_where_the_clock_is_behind",
    ],
    "Every dollar is counted once": [
        "unit/engine/customers/test_money_audit.py::test_reports_and_limits_agree_with_the_charges_while_keys_change_hands",
        "integration/cli/spend/test_accounting.py::test_the_report_says_at_least_if_a_key_was_deleted_before_its_usage_was_read",
    ],
    "Spending follows the key": [
        "integration/cli/spend/test_accounting.py::test_spending_from_before_a_key_was_adopted_moves_to_the_target",
        "unit/engine/customers/test_money_audit.py::test_each_dollar_is_in_one_row_if_keys_are_adopted_or_deleted_around_a_months_end",
    ],
    "All keys of a target share its limit": [
        "unit/engine/actions/test_limits.py::test_a_target_can_spend_its_limit_and_barely_more_despite_rotations_and_crashes",
    ],
    "The credit forecast uses the account's own figures": [
        "integration/cli/run/test_key_monitoring.py::test_spending_that_no_listing_shows_is_forecast_across_a_purchase",
    ],
    "Adopting a key does not stop it": [
        "integration/cli/spend/test_adopted_keys.py::test_a_reset_ends_the_exemption",
    ],
    "A leaked key is disabled within ten seconds": [
        "unit/engine/operations/test_emergency.py::test_a_leaked_key_is_rejected_within_ten_seconds",
    ],
    "`rotator leaked` exits with 0 only if OpenRouter rejects every key": [
        "integration/cli/failures/test_propagation.py::test_leaked_fails_if_the_key_outlives_the_announced_delay",
        "integration/cli/leaked/test_leaked.py::test_a_key_of_another_account_is_reported_as_out_of_reach",
    ],
    "The keys of a suspended or ended target are disabled": [
        "unit/engine/actions/test_deactivation.py::test_a_single_fault_at_any_call_leaves_no_working_key_and_the_way_back",
    ],
    "A new key has the old key's": [
        "unit/engine/resilience/test_fault_table_attachments.py::test_no_application_reads_a_key_with_less_protection",
    ],
    "A key's value never appears in a log": [
        "e2e/test_secret_leaks.py::test_no_secret_is_leaked_when_a_server_echoes_it",
        "integration/cli/usage/test_no_plaintext_output.py::test_no_plaintext_leaves_the_process",
        CHAOS,
    ],
    "Every change is audited": [
        FAULT_TABLE,
        "integration/cli/failures/test_audit_file_fails.py::test_an_emergency_proceeds_and_prints_its_audit_events_for_saving",
    ],
}
"""The main tests of each guarantee, by the guarantee's first words, in the page's order."""


def test_each_guarantee_is_listed_with_its_tests():
    section = section_of((ROOT / "docs/rotation.md").read_text(), "Guarantees")
    guarantees = re.findall(r"(?m)^\* \*\*(.+?)\*\*", section)
    assert len(guarantees) == len(TESTS)
    for guarantee, first_words in zip(guarantees, TESTS, strict=True):
        assert guarantee.startswith(first_words)


@pytest.mark.slow
def test_no_case_of_these_tests_is_left_to_the_release():
    tests = sorted({f"tests/{test}" for tests in TESTS.values() for test in tests})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not full", *tests]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert "deselected" not in run.stdout.splitlines()[-1], "a guarantee's test is marked `full`"
