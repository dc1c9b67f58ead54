# Tests of docs/reference/alerts.yml: `promtool test rules tests/packaging/alerts.yml`.
rule_files:
  - ../../docs/reference/alerts.yml
evaluation_interval: 30s
tests:
  - name: one node reports a problem with the files
    interval: 30s
    input_series:
      - series: 'litefs_py_safety_problems{instance="a", area="files"}'
        values: 1x40
      - series: 'litefs_py_safety_problems{instance="b", area="files"}'
        values: 0x40
      - series: 'litefs_py_safety_problems{instance="a", area="backup"}'
        values: 0x40
    alert_rule_test:
      - eval_time: 16m
        alertname: LitefsPyNotSafe
        exp_alerts:
          - exp_labels: { area: files, severity: warning }
            exp_annotations:
              summary: The cluster is not safe, because of its files.
              description: litefs-py status lists the problems.
  - name: one node works alone, and then loses the witness
    interval: 30s
    input_series:
      - series: 'litefs_py_witness_one_copy{instance="a", witness="pi:4322"}'
        values: 1x20
      - series: 'litefs_py_witness_usable{instance="a", witness="pi:4322"}'
        values: 1x10 0x10
    alert_rule_test:
      - eval_time: 3m
        alertname: LitefsPyOneCopy
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Some data is on only one of the two nodes.
              description: Bring the other node back, and keep both running until litefs-py status no longer says so.
      - eval_time: 3m
        alertname: LitefsPyWitnessUnusable
        exp_alerts: []
      - eval_time: 9m
        alertname: LitefsPyWitnessUnusable
        exp_alerts:
          - exp_labels: { instance: a, witness: "pi:4322", severity: warning }
            exp_annotations:
              summary: a cannot borrow the witness's vote.
              description: The loss of the other node would stop all writes. litefs-py status says why.
  - name: two clusters; one has a leader, the other none
    interval: 30s
    input_series:
      - series: 'up{job="litefs-py", cluster="one", instance="a"}'
        values: 1x20
      - series: 'litefs_py_primary{job="litefs-py", cluster="one", instance="a"}'
        values: 1x20
      - series: 'up{job="litefs-py", cluster="two", instance="b"}'
        values: 1x20
      - series: 'litefs_py_primary{job="litefs-py", cluster="two", instance="b"}'
        values: 0x20
    alert_rule_test: &only_two
      - eval_time: 5m
        alertname: LitefsPyNoPrimary
        exp_alerts:
          - exp_labels: { cluster: two, severity: critical }
            exp_annotations:
              summary: No node of two leads with a quorum; writes wait, and reads continue.
              description: &asked Are more than half of the nodes up, and do they reach each other? `litefs-py status` on any of them.
      - eval_time: 5m
        alertname: LitefsPyNotScraped
        exp_alerts: []
  - name: two clusters; all nodes of one are down
    interval: 30s
    input_series:
      - series: 'up{job="litefs-py", cluster="one", instance="a"}'
        values: 1x20
      - series: 'litefs_py_primary{job="litefs-py", cluster="one", instance="a"}'
        values: 1x20
      - series: 'up{job="litefs-py", cluster="two", instance="b"}'
        values: 1 0x20
      - series: 'litefs_py_primary{job="litefs-py", cluster="two", instance="b"}'
        values: 1 stale
    alert_rule_test: *only_two
  - name: one cluster, without a label; all nodes are down
    interval: 30s
    input_series:
      - series: 'up{job="litefs-py", instance="a"}'
        values: 0x20
    alert_rule_test:
      - eval_time: 5m
        alertname: LitefsPyNoPrimary
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No node leads with a quorum; writes wait, and reads continue.
              description: *asked
      - eval_time: 5m
        alertname: LitefsPyDown
        exp_alerts:
          - exp_labels: { job: litefs-py, instance: a, severity: warning }
            exp_annotations:
              summary: a does not answer Prometheus.
              description: Does the node run (systemctl status litefs-py), and may Prometheus ask it (api.listen, its token)?
  - name: Prometheus asks nobody
    interval: 30s
    input_series:
      - series: 'up{job="node"}'
        values: 1x20
    alert_rule_test:
      - eval_time: 6m
        alertname: LitefsPyNotScraped
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Prometheus asks no node of litefs-py; no other alert here can come.
              description: Has the scrape configuration a job whose name begins with litefs, and targets for it?
  - name: All nodes report the same problem, and one alert names its subject
    interval: 1m
    input_series:
      - series: 'litefs_py_problems{cluster="app", instance="a", kind="backup_settings_differ", subject="backup.targets", planned="false"}'
        values: 1x20
      - series: 'litefs_py_problems{cluster="app", instance="b", kind="backup_settings_differ", subject="backup.targets", planned="false"}'
        values: 1x20
    alert_rule_test:
      - eval_time: 9m
        alertname: LitefsPyConfigDiffers
        exp_alerts: []
      - eval_time: 11m
        alertname: LitefsPyConfigDiffers
        exp_alerts:
          - exp_labels: { cluster: app, subject: backup.targets, severity: warning }
            exp_annotations:
              summary: The nodes differ in backup.targets.
              description: litefs-py status names the node. The backup or the webhooks may stop when another node leads.
  - name: Each application raises the one alert that fits its problem, and planned work raises none
    interval: 1m
    input_series:
      - series: 'litefs_py_problems{cluster="app", instance="a", kind="no_standby", subject="alone", planned="false"}'
        values: 1x40
      - series: 'litefs_py_problems{cluster="app", instance="a", kind="application_failed", subject="broken", planned="false"}'
        values: 1x40
      - series: 'litefs_py_problems{cluster="app", instance="a", kind="application_down", subject="waiting", planned="false"}'
        values: 1x40
      - series: 'litefs_py_problems{cluster="app", instance="a", kind="application_down", subject="moving", planned="true"}'
        values: 1x40
    alert_rule_test:
      - eval_time: 1m
        alertname: LitefsPyApplicationFailed
        exp_alerts:
          - exp_labels: { cluster: app, subject: broken, severity: critical }
            exp_annotations:
              summary: broken has failed on every machine.
              description: litefs-py app list says why. The cluster keeps trying to start it.
      - eval_time: 4m
        alertname: LitefsPyApplicationDown
        exp_alerts:
          - exp_labels: { cluster: app, subject: waiting, severity: critical }
            exp_annotations:
              summary: waiting should run, but has not been ready for three minutes.
              description: litefs-py app list says whether it is starting, or waiting for a machine.
      - eval_time: 31m
        alertname: LitefsPyApplicationNoStandby
        exp_alerts:
          - exp_labels: { cluster: app, subject: alone, severity: warning }
            exp_annotations:
              summary: No other machine could take alone over.
              description: Start its guard on a second machine, or undrain or upgrade that machine.
  - name: a member lacks blocks for a moment after each write, and another one for good
    interval: 1m
    input_series:
      - series: 'litefs_py_problems{instance="a", kind="files_missing", subject="n2", planned="false"}'
        values: 1x30 stale 1x40
      - series: 'litefs_py_problems{instance="a", kind="files_missing", subject="n3", planned="false"}'
        values: 1x72
    alert_rule_test:
      - eval_time: 70m
        alertname: LitefsPyBlocksUnderReplicated
        exp_alerts:
          - exp_labels: { subject: n3, severity: warning }
            exp_annotations:
              summary: n3 has lacked data of large files for an hour.
              description: It is down, its disk is full, or it is still fetching them.
