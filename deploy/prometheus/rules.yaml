# Alert rules for rotator. `rotator docs runbook` says what to do about each; `rotator docs metrics` explains the metrics.
# `rotator docs` also accepts the runbook_url of an alert, and prints that entry.
# Load this file with `rule_files` in prometheus.yml.
groups:
  - name: rotator-process
    rules:
      - alert: RotatorAbsent
        expr: absent(rotator_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No rotator is running
          description: Nothing is rotated, and no other alert can fire. Served keys keep working.
          runbook_url: docs/runbook.md#rotatorabsent
      - alert: RotatorDeadLoop
        expr: |
          (rotator_heartbeat_timestamp_seconds > 0 and time() - rotator_heartbeat_timestamp_seconds > 180)
            or (rotator_workers_wedged > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} hangs"
          description: The process answers, but it has stopped looking for due targets, or a thread hangs in a call.
          runbook_url: docs/runbook.md#rotatordeadloop
      - alert: RotatorNotReady
        expr: rotator_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot log in to Vault"
          description: It has rotated nothing since it started.
          runbook_url: docs/runbook.md#rotatornotready
      - alert: RotatorManagementKeyRefused
        expr: rotator_management_key_refused == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: OpenRouter refuses the management key
          description: No key is changed until it is replaced.
          runbook_url: docs/runbook.md#rotatormanagementkeyrefused
      - alert: RotatorManagementKeyExpiring
        expr: |
          rotator_management_key_expiry_timestamp_seconds > 0
            and rotator_management_key_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The management key expires in less than 14 days
          description: Without a valid management key, nothing is rotated.
          runbook_url: docs/runbook.md#rotatormanagementkeyexpiring
      - alert: RotatorCreditEnding
        expr: |
          rotator_account_credit_end_timestamp_seconds > 0
            and rotator_account_credit_end_timestamp_seconds - time() < 7 * 86400
            unless rotator_account_credit_ended == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: The credit of the OpenRouter account ends in less than 7 days
          description: Then OpenRouter refuses all calls, whatever the keys.
          runbook_url: docs/runbook.md#rotatorcreditending
      - alert: RotatorCreditEnded
        expr: rotator_account_credit_ended == 1
        labels: {severity: critical}
        annotations:
          summary: The credit of the OpenRouter account has ended
          description: OpenRouter refuses all calls, whatever the keys.
          runbook_url: docs/runbook.md#rotatorcreditended
      - alert: RotatorKeyChangesEnding
        expr: rotator_account_changes_share >= 0.8
        labels: {severity: warning}
        annotations:
          summary: Most of the OpenRouter account's key changes of this day are used
          description: The last tenth is kept for new customers and what is urgent. Schedules wait until midnight UTC.
          runbook_url: docs/runbook.md#rotatorkeychangesending
      - alert: RotatorAuditFailing
        expr: rotator_audit_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write the audit trail"
          description: It changes nothing that it cannot record, so nothing is rotated.
          runbook_url: docs/runbook.md#rotatorauditfailing
      - alert: RotatorReloadFailing
        expr: rotator_config_reload_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The new configuration of {{ $labels.instance }} is not valid
          description: The previous one stays in force.
          runbook_url: docs/runbook.md#rotatorreloadfailing
      - alert: RotatorResyncFailing
        expr: rotator_resync_failing == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compare its targets with the account"
          description: Lost keys and keys of others may go unnoticed.
          runbook_url: docs/runbook.md#rotatorresyncfailing
      - alert: RotatorOrphanedKeys
        expr: rotator_account_keys{kind="orphan"} > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} keys made by rotator are in no ledger"
          description: They work, and nobody watches them.
          runbook_url: docs/runbook.md#rotatororphanedkeys
      - alert: RotatorTargetsWithoutSeries
        expr: rotator_targets_without_series > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} targets have no series of their own"
          description: Alerts about single targets may miss them.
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
          description: Customers have no series of their own, so the alerts below leave them out.
          runbook_url: docs/runbook.md#rotatorcustomersneedattention

      - alert: RotatorCustomerListNeedsAttention
        expr: rotator_group_attention > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A list of customers in Vault needs attention
          description: Some customers do not follow their settings.
          runbook_url: docs/runbook.md#rotatorcustomerlistneedsattention

  - name: rotator-targets
    rules:
      - alert: RotatorTargetPastMaxAge
        expr: |
          rotator_target_max_age_timestamp_seconds > 0
            and time() > rotator_target_max_age_timestamp_seconds
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The key of {{ $labels.target }} is older than max_age
          description: It keeps working, but the policy is broken.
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
          description: The target is not on hold.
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
          summary: The key of {{ $labels.target }} expires in less than a day and was not replaced
          description: Applications that use it will fail then.
          runbook_url: docs/runbook.md#rotatorservedkeyexpiring
      - alert: RotatorTargetFailing
        expr: |
          rotator_target_failing_timestamp_seconds > 0
            and time() - rotator_target_failing_timestamp_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} has failed for more than an hour"
          description: Its served key keeps working. rotator keeps trying.
          runbook_url: docs/runbook.md#rotatortargetfailing
      - alert: RotatorTargetNearLimit
        expr: rotator_target_limit_share >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} has spent 90 % of its limit or more"
          description: Once all of it is spent, OpenRouter refuses its calls until the limit resets.
          runbook_url: docs/runbook.md#rotatortargetnearlimit
      - alert: RotatorOldKeyBlocked
        expr: rotator_target_attention{reason="blocked"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: An old key of {{ $labels.target }} is still in use after its deadline
          description: Either an application never reads its new key, or somebody uses the old one who should not have it.
          runbook_url: docs/runbook.md#rotatoroldkeyblocked
      - alert: RotatorForeignValue
        expr: rotator_target_attention{reason="foreign_value"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} has a value that is not a key of this account"
          description: It is not rotated.
          runbook_url: docs/runbook.md#rotatorforeignvalue
      - alert: RotatorWrongAccount
        expr: rotator_target_attention{reason="wrong_account"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The key of {{ $labels.target }} belongs to another account than the management key
          description: It is not rotated. If this affects many targets, the management key is the wrong one.
          runbook_url: docs/runbook.md#rotatorwrongaccount
      - alert: RotatorTargetNeedsAttention
        expr: rotator_target_attention{reason!~"blocked|foreign_value|wrong_account"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} needs attention ({{ $labels.reason }})"
          description: rotator cannot solve this by itself.
          runbook_url: docs/runbook.md#rotatortargetneedsattention
