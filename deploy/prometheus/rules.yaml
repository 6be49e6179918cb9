# Prometheus alert rules for rotator. Load this file with `rule_files` in prometheus.yml.
# `rotator docs runbook` has an entry for each alert, and `rotator docs metrics` explains the metrics.
# `rotator docs` also accepts the runbook_url of an alert, and prints that entry.
groups:
  - name: rotator-process
    rules:
      - alert: RotatorAbsent
        expr: absent(rotator_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: rotator is not running or cannot be scraped
          description: No keys may be rotated, and no other rotator alert can fire. Served keys keep working.
          runbook_url: docs/runbook.md#rotatorabsent
      - alert: RotatorInstallationMissing
        # Not by instance, which changes when a pod is replaced. If all are gone, RotatorAbsent fires.
        expr: |
          (max by (job, namespace) (max_over_time(rotator_build_info[1d]))
            unless on (job, namespace) rotator_build_info)
            and on () rotator_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An installation of rotator in job {{ $labels.job }} is not running or cannot be scraped
          description: Its keys may not be rotated, and none of its other alerts can fire. Served keys keep working.
          runbook_url: docs/runbook.md#rotatorinstallationmissing
      - alert: RotatorCrashLooping
        expr: changes(rotator_start_timestamp_seconds[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} has restarted more than three times in 30 minutes
          description: Rotations may be late, and other alerts may not fire, because each restart resets their delays.
          runbook_url: docs/runbook.md#rotatorcrashlooping
      - alert: RotatorDeadLoop
        # A heartbeat that still advances only looks old because the daemon's clock is behind.
        expr: |
          ((rotator_heartbeat_timestamp_seconds > 0 and time() - rotator_heartbeat_timestamp_seconds > 180)
            unless (max_over_time(rotator_heartbeat_timestamp_seconds[2m])
              - min_over_time(rotator_heartbeat_timestamp_seconds[2m]) > 1))
            or (rotator_workers_wedged > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: rotator on {{ $labels.instance }} is stuck
          description: The process responds, but its scheduler has stopped or a worker thread is stuck in a call.
          runbook_url: docs/runbook.md#rotatordeadloop
      - alert: RotatorNotReady
        expr: rotator_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} is not ready
          description: The daemon has rotated no keys since it started, usually because it cannot log in to Vault or open the embedded store.
          runbook_url: docs/runbook.md#rotatornotready
      - alert: RotatorStoreUnavailable
        expr: rotator_problems{kind="store_unavailable"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} cannot use its store
          description: No key is rotated, and no customer is added or suspended, until Vault or the embedded store is available. Served keys keep working.
          runbook_url: docs/runbook.md#rotatorstoreunavailable
      - alert: RotatorOpenRouterUnreachable
        expr: rotator_openrouter_unreachable == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} cannot reach OpenRouter
          description: No key is rotated or revoked, and no limit is changed, until OpenRouter's API responds.
          runbook_url: docs/runbook.md#rotatoropenrouterunreachable
      - alert: RotatorVaultCredentialExpiring
        # The count includes an expiring management key, which has its own alert.
        expr: |
          rotator_problems{kind="credential_expiring"} > 1
            or (rotator_problems{kind="credential_expiring"} == 1
              unless ignoring (kind) (rotator_management_key_expiry_timestamp_seconds > 0) - time() < 14 * 86400)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The Vault secret ID or token of rotator on {{ $labels.instance }} is about to expire
          description: When the credential expires, rotator can no longer log in to Vault, and rotation stops.
          runbook_url: docs/runbook.md#rotatorvaultcredentialexpiring
      - alert: RotatorManagementKeyRefused
        expr: rotator_management_key_refused == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: OpenRouter rejects the management key
          description: rotator cannot change any key until the management key is replaced. Served keys keep working.
          runbook_url: docs/runbook.md#rotatormanagementkeyrefused
      - alert: RotatorManagementKeyExpiring
        expr: |
          rotator_management_key_expiry_timestamp_seconds > 0
            and rotator_management_key_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The management key expires in less than 14 days
          description: When the management key expires, rotator can no longer rotate or revoke keys.
          runbook_url: docs/runbook.md#rotatormanagementkeyexpiring
      - alert: RotatorCreditEnding
        expr: |
          rotator_account_credit_end_timestamp_seconds > 0
            and rotator_account_credit_end_timestamp_seconds - time() < 7 * 86400
            unless rotator_account_credit_ended == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: OpenRouter credits will be exhausted in less than 7 days
          description: When the credits are exhausted, OpenRouter rejects the paid requests of all applications.
          runbook_url: docs/runbook.md#rotatorcreditending
      - alert: RotatorCreditEnded
        expr: rotator_account_credit_ended == 1
        labels: {severity: critical}
        annotations:
          summary: OpenRouter credits are exhausted
          description: OpenRouter rejects the requests of all applications until you buy credits.
          runbook_url: docs/runbook.md#rotatorcreditended
      - alert: RotatorBudgetSpent
        expr: rotator_problems{kind="budget_spent"} > 0
        labels: {severity: critical}
        annotations:
          summary: The budget of an OpenRouter workspace or guardrail is spent
          description: OpenRouter rejects the requests of the affected applications until the budget resets or is raised. Run rotator status for their names.
          runbook_url: docs/runbook.md#rotatorbudgetspent
      - alert: RotatorKeyChangesEnding
        expr: rotator_account_changes_share >= 0.8
        labels: {severity: warning}
        annotations:
          summary: At least 80% of the daily quota of key changes is used
          description: At 90%, scheduled rotations wait until midnight UTC, because the rest is reserved for new customers and urgent changes.
          runbook_url: docs/runbook.md#rotatorkeychangesending
      - alert: RotatorAuditFailing
        expr: rotator_audit_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: rotator on {{ $labels.instance }} cannot write the audit trail
          description: No keys are rotated until the audit trail is writable again. Served keys keep working.
          runbook_url: docs/runbook.md#rotatorauditfailing
      - alert: RotatorNotificationsFailing
        expr: rotator_problems{kind="notifications_undelivered"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} cannot deliver its notifications
          description: No destination has accepted a pending notification. rotator keeps retrying, and rotations continue.
          runbook_url: docs/runbook.md#rotatornotificationsfailing
      - alert: RotatorReloadFailing
        expr: rotator_config_reload_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} failed to reload its configuration
          description: The daemon keeps running with its previous configuration.
          runbook_url: docs/runbook.md#rotatorreloadfailing
      - alert: RotatorResyncFailing
        expr: rotator_resync_failing == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: rotator on {{ $labels.instance }} cannot compare its state with the OpenRouter account
          description: Orphaned and unknown keys may go unnoticed. Scheduled rotations continue.
          runbook_url: docs/runbook.md#rotatorresyncfailing
      - alert: RotatorOrphanedKeys
        expr: rotator_account_keys{kind="orphan"} > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} keys that rotator created are orphaned"
          description: These keys work, but are in no ledger, so they will never be rotated or revoked.
          runbook_url: docs/runbook.md#rotatororphanedkeys
      - alert: RotatorTargetsWithoutSeries
        expr: rotator_targets_without_series > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} targets have no per-target metrics"
          description: The limit on time series is reached, so per-target alerts may miss these targets.
          runbook_url: docs/runbook.md#rotatortargetswithoutseries

  - name: rotator-customers
    rules:
      - alert: RotatorCustomersNeedAttention
        expr: |
          rotator_group_members{state=~"unreachable|unreadable|foreign|refused|contested|failing|attention|overdue|blocked"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} customers of {{ $labels.group }} need attention ({{ $labels.state }})"
          description: Their requests may be rejected, or their old keys may remain active. Per-target alerts do not cover customers.
          runbook_url: docs/runbook.md#rotatorcustomersneedattention

      - alert: RotatorCustomerListNeedsAttention
        expr: rotator_group_attention > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A customer list needs attention
          description: Some changes to the list are not applied. The affected customers keep their last valid settings.
          runbook_url: docs/runbook.md#rotatorcustomerlistneedsattention

  - name: rotator-targets
    rules:
      - alert: RotatorServedKeyRejected
        expr: max without (reason) (rotator_target_attention{reason=~"disabled_by_hand|disabled|gone"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The key of {{ $labels.target }} was disabled or deleted, and has not been replaced
          description: OpenRouter rejects the requests of the applications that use the key.
          runbook_url: docs/runbook.md#rotatorservedkeyrejected
      - alert: RotatorRequestsRejected
        # The omitted reasons are intended, or fire another alert. Customers have no such series.
        # A spent limit with a share of 0 is a limit of $0, which is meant to allow only free models.
        expr: |
          max without (reason) (
            rotator_target_rejected{reason!~"suspended|ended|disabled_by_hand|disabled|gone|budget_spent"}
              unless (rotator_target_rejected{reason="limit_spent"} and ignoring (reason) rotator_target_limit_share == 0)
          ) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The requests of {{ $labels.target }} are rejected
          description: The application has spent its limit, or has no usable key. Run rotator status for the cause.
          runbook_url: docs/runbook.md#rotatorrequestsrejected
      - alert: RotatorTargetPastMaxAge
        expr: |
          rotator_target_max_age_timestamp_seconds > 0
            and time() > rotator_target_max_age_timestamp_seconds
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The key of {{ $labels.target }} is older than max_age
          description: The key keeps working, but it violates the rotation policy.
          runbook_url: docs/runbook.md#rotatortargetpastmaxage
      - alert: RotatorTargetOverdue
        expr: |
          (rotator_target_next_due_timestamp_seconds > 0
            and time() - rotator_target_next_due_timestamp_seconds > 2 * 3600)
            unless on (job, instance, target) rotator_target_held == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The rotation of {{ $labels.target }} is more than two hours late
          description: The target is not on hold, so its key should have been rotated. The served key keeps working.
          runbook_url: docs/runbook.md#rotatortargetoverdue
      - alert: RotatorServedKeyExpiring
        expr: |
          rotator_target_expiry_timestamp_seconds > 0
            and rotator_target_expiry_timestamp_seconds - time() < 86400
            and rotator_target_next_due_timestamp_seconds > 0
            and rotator_target_next_due_timestamp_seconds < time()
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The key of {{ $labels.target }} expires in less than a day and has not been replaced
          description: Applications that use the key will fail when it expires.
          runbook_url: docs/runbook.md#rotatorservedkeyexpiring
      - alert: RotatorTargetFailing
        expr: |
          rotator_target_failing_timestamp_seconds > 0
            and time() - rotator_target_failing_timestamp_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Changes to {{ $labels.target }} have been failing for more than an hour
          description: rotator keeps retrying. The failure does not affect a working served key.
          runbook_url: docs/runbook.md#rotatortargetfailing
      - alert: RotatorTargetNearLimit
        expr: rotator_target_limit_share >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} has spent at least 90% of its limit"
          description: At 100%, OpenRouter rejects the target's requests until the limit resets.
          runbook_url: docs/runbook.md#rotatortargetnearlimit
      - alert: RotatorOldKeyBlocked
        expr: rotator_target_attention{reason="blocked"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: An old key of {{ $labels.target }} is still enabled after its deadline
          description: An application is idle or has not switched to the new key, or the old key has leaked.
          runbook_url: docs/runbook.md#rotatoroldkeyblocked
      - alert: RotatorForeignValue
        expr: rotator_target_attention{reason="foreign_value"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The secret of {{ $labels.target }} contains a value that is not a key of this account
          description: rotator does not rotate this value, and applications that read it may fail.
          runbook_url: docs/runbook.md#rotatorforeignvalue
      - alert: RotatorWrongAccount
        expr: rotator_target_attention{reason="wrong_account"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The key of {{ $labels.target }} was recently deleted, or belongs to a different account than the management key
          description: The key is not rotated. If many targets are affected, the management key is probably the wrong one.
          runbook_url: docs/runbook.md#rotatorwrongaccount
      - alert: RotatorTargetNeedsAttention
        expr: rotator_target_attention{reason!~"blocked|foreign_value|wrong_account"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} needs attention ({{ $labels.reason }})"
          description: rotator cannot fix this problem automatically. Run rotator status for the details.
          runbook_url: docs/runbook.md#rotatortargetneedsattention
