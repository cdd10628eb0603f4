# These alerts take more than a day to fire, so this file evaluates the rules less often.
rule_files: [../rules/recording.yml, ../rules/alerts.yml]
evaluation_interval: 5m
group_eval_order: [torc-recording, torc-alerts]

tests:
  - name: a backup is overdue
    interval: 5m
    input_series:
      - {series: 'torc_backup_last_success_timestamp_seconds{job="torc", instance="node-1:9081", bucket="carts"}', values: '3600+0x20'}
      - {series: 'torc_backup_last_success_timestamp_seconds{job="torc", instance="node-2:9081", bucket="carts"}', values: '0+0x340'}
      - {series: 'torc_backup_last_success_timestamp_seconds{job="torc", instance="node-2:9081", bucket="never"}', values: '0+0x340'}
      - {series: 'torc_backup_last_success_timestamp_seconds{job="torc", instance="node-2:9081", bucket="deleted"}', values: '3600+0x20'}
      - {series: 'torc_backup_last_success_timestamp_seconds{job="torc", instance="node-2:9081", bucket="scratch"}', values: '0+0x20'}
      - {series: 'torc_backup_last_success_timestamp_seconds{job="torc", instance="node-2:9081", bucket="new"}', values: '_x100 0+0x240'}
    alert_rule_test:
      - {eval_time: 26h, alertname: TorcBackupMissing, exp_alerts: []}
      - eval_time: 28h
        alertname: TorcBackupMissing
        exp_alerts:
          - exp_labels: {job: torc, bucket: never, severity: ticket}
            exp_annotations:
              summary: "bucket never has never been backed up"
              description: "It has existed for more than 26 hours. Schedule `torc backup create`, or check the log of its job."
              runbook: "docs/runbook.md#torcbackupmissing"
      - {eval_time: 26h, alertname: TorcBackupOld, exp_alerts: []}
      - eval_time: 28h
        alertname: TorcBackupOld
        exp_alerts:
          - exp_labels: {job: torc, bucket: carts, severity: ticket}
            exp_annotations:
              summary: "the last backup of bucket carts is 1d 3h 0m 0s old"
              description: "Check the log of the job that runs `torc backup create`."
              runbook: "docs/runbook.md#torcbackupold"

  - name: a continuous backup has stopped
    interval: 5m
    input_series:
      - {series: 'torc_backup_point_age_seconds{job="torc", instance="node-1:9081", bucket="stopped"}', values: '0+300x12'}
      - {series: 'torc_backup_follow_interval_seconds{job="torc", instance="node-1:9081", bucket="stopped"}', values: '60+0x12'}
      - {series: 'torc_backup_point_age_seconds{job="torc", instance="node-1:9081", bucket="moved"}', values: '0+300x12'}
      - {series: 'torc_backup_point_age_seconds{job="torc", instance="node-2:9081", bucket="moved"}', values: '30+0x12'}
      - {series: 'torc_backup_follow_interval_seconds{job="torc", instance="node-2:9081", bucket="moved"}', values: '60+0x12'}
      - {series: 'torc_backup_point_age_seconds{job="torc", instance="node-1:9081", bucket="daily"}', values: '0+300x12'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TorcBackupPointOld, exp_alerts: []}
      - eval_time: 30m
        alertname: TorcBackupPointOld
        exp_alerts:
          - exp_labels: {job: torc, bucket: stopped, severity: ticket}
            exp_annotations:
              summary: "the newest restorable point of bucket stopped is 30m 0s old"
              description: "Check the log of `torc backup follow`."
              runbook: "docs/runbook.md#torcbackuppointold"

  - name: a continuous backup verifies no point
    interval: 5m
    input_series:
      - {series: 'torc_backup_follow_interval_seconds{job="torc", instance="node-1:9081", bucket="never"}', values: '60+0x310'}
      - {series: 'torc_backup_follow_interval_seconds{job="torc", instance="node-1:9081", bucket="large"}', values: '60+0x310'}
      - {series: 'torc_backup_verified_age_seconds{job="torc", instance="node-1:9081", bucket="large"}', values: '90000+300x180 72000+300x130'}
    alert_rule_test:
      - {eval_time: 23h, alertname: TorcBackupUnverified, exp_alerts: []}
      - eval_time: 25h
        alertname: TorcBackupUnverified
        exp_alerts:
          - exp_labels: {job: torc, bucket: never, severity: ticket}
            exp_annotations:
              summary: "no recent point of bucket never was read back intact"
              description: "Check the log of `torc backup follow`, and run `torc backup verify`."
              runbook: "docs/runbook.md#torcbackupunverified"
