# Rules for Prometheus: what of a litefs-py cluster somebody should look at. Most select a kind of problem from
# docs/operate/monitoring.md. Adapt the times; put it into rule_files. Nodes are known by the name of their job,
# `litefs…`; several clusters by a label `cluster` that each one's targets have in the scrape configuration.
groups:
  - name: litefs-py
    rules:
      - alert: LitefsPyNotSafe
        expr: max by (cluster, area) (litefs_py_safety_problems) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster is not safe, because of its {{ $labels.area }}."
          description: litefs-py status lists the problems.
      - alert: LitefsPyNoPrimary
        # Where no node of a cluster answers there is nothing to sum, but `up`.
        expr: (sum by (cluster) (litefs_py_primary) or 0 * sum by (cluster) (up{job=~"litefs.*"})) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No node{{ with $labels.cluster }} of {{ . }}{{ end }} leads with a quorum; writes wait, and reads continue."
          description: Are more than half of the nodes up, and do they reach each other? `litefs-py status` on any of them.
      - alert: LitefsPyNotScraped
        expr: absent(up{job=~"litefs.*"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Prometheus asks no node of litefs-py; no other alert here can come.
          description: Has the scrape configuration a job whose name begins with litefs, and targets for it?
      - alert: LitefsPyDown
        expr: up{job=~"litefs.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          description: "Does the node run (systemctl status litefs-py), and may Prometheus ask it (api.listen, its token)?"
      - alert: LitefsPyNoQuorum
        expr: litefs_py_quorum == 0 or litefs_py_quorum_age_seconds > 5
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has not heard from a quorum."
          description: It serves reads that get older. Look at its network, and at the other nodes.
      - alert: LitefsPyMemberDown
        expr: max by (cluster, subject) (litefs_py_problems{kind=~"member_lost|members_cut", planned="false"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Not all members reach {{ $labels.subject }}."
          description: litefs_py_member_reachable says which. One more lost may be one too many.
      - alert: LitefsPyOneCopy
        expr: max by (cluster) (litefs_py_witness_one_copy) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Some data is on only one of the two nodes.
          description: Bring the other node back, and keep both running until litefs-py status no longer says so.
      - alert: LitefsPyWitnessUnusable
        expr: litefs_py_witness_usable == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot borrow the witness's vote."
          description: The loss of the other node would stop all writes. litefs-py status says why.
      - alert: LitefsPyNotReady
        expr: max by (cluster, subject) (litefs_py_problems{kind="member_not_ready", planned="false"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} should get no work."
          description: GET /readiness says why.
      - alert: LitefsPyLag
        expr: litefs_py_lag_seconds > 10 or litefs_py_database_lag_transactions > 1000
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} shows what is older than it should be."
          description: An application that keeps a lock on the database, a slow disk, or a slow network.
      - alert: LitefsPyLeaderChanges
        expr: max by (cluster, subject) (litefs_py_problems{kind="leader_unstable", planned="false"})
        labels: { severity: warning }
        annotations:
          summary: "The leader was lost more than five times in 15 minutes."
          description: "`litefs-py history` says why each time."
      - alert: LitefsPyIndeterminate
        expr: max by (cluster, subject) (litefs_py_problems{kind="commits_in_doubt", planned="false"})
        labels: { severity: warning }
        annotations:
          summary: "On {{ $labels.subject }} a COMMIT was answered with its outcome open."
          description: "`litefs-py status --json` lists it, with what became of it."
      - alert: LitefsPySlowCommits
        expr: max by (cluster, subject) (litefs_py_problems{kind="commits_slow", planned="false"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "One COMMIT of a hundred takes more than a second on {{ $labels.subject }}."
          description: The disk or the network of a quorum is slow.
      - alert: LitefsPyWalKept
        expr: max by (cluster, subject) (litefs_py_problems{kind="wal_growing", planned="false"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A WAL on {{ $labels.subject }} has grown beyond 1 GB."
          description: A reader keeps it with a long transaction; the node's log names its process.
      - alert: LitefsPyRottenPages
        expr: max by (cluster, subject) (litefs_py_problems{kind="pages_damaged", planned="false"})
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.subject }} changed pages of a database."
          description: The log names them, and says whether they were repaired. Replace the disk.
      - alert: LitefsPyBlocksUnderReplicated
        expr: max by (cluster, subject) (litefs_py_problems{kind="files_missing", planned="false"})
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has lacked data of large files for an hour."
          description: It is down, its disk is full, or it is still fetching them.
      - alert: LitefsPyBlocksLost
        expr: litefs_py_block_lost_bytes > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot read parts of large files."
          description: Neither a quorum nor the backup has them. Start the nodes that are down.
      - alert: LitefsPySetAside
        expr: max by (cluster, subject) (litefs_py_problems{kind="data_set_aside", planned="false"})
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} set a database aside."
          description: litefs-py diverged list shows it there, until somebody has looked at it and dropped it.
      - alert: LitefsPyBackupBehind
        expr: max by (cluster, subject) (litefs_py_problems{kind="backup_failing", planned="false"})
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The backup to {{ $labels.subject }} has failed or been behind for ten minutes."
          description: litefs-py backup status says why. Nothing is lost while the cluster has a quorum.
      - alert: LitefsPyBackupDrillFailed
        expr: max by (cluster, subject) (litefs_py_problems{kind="test_restore_failed", planned="false"})
        labels: { severity: critical }
        annotations:
          summary: "A test restore of the backup in {{ $labels.subject }} has failed."
          description: litefs-py backup status says why. The leader sends damaged databases anew; their earlier states may be lost.
      - alert: LitefsPyConfigDiffers
        expr: max by (cluster, subject) (litefs_py_problems{kind=~"settings_differ|backup_settings_differ", planned="false"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The nodes differ in {{ $labels.subject }}."
          description: litefs-py status names the node. The backup or the webhooks may stop when another node leads.
      - alert: LitefsPyBackupUnproven
        expr: time() - max by (cluster, target) (litefs_py_backup_proven_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "No test restore of the backup in {{ $labels.target }} has passed for two days."
          description: Look at backup.drill_interval, and at the leader's log.
      - alert: LitefsPyWebhookBehind
        expr: max by (cluster, subject) (litefs_py_problems{kind="webhook_failing", planned="false"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The webhook {{ $labels.subject }} has taken no events for ten minutes."
          description: litefs-py status says why. The nodes keep the last 100,000 events for it.
      - alert: LitefsPyApplicationFailed
        expr: max by (cluster, subject) (litefs_py_problems{kind="application_failed", planned="false"})
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.subject }} has failed on every machine."
          description: litefs-py app list says why. The cluster keeps trying to start it.
      - alert: LitefsPyApplicationDown
        expr: max by (cluster, subject) (litefs_py_problems{kind="application_down", planned="false"})
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.subject }} should run, but has not been ready for three minutes."
          description: litefs-py app list says whether it is starting, or waiting for a machine.
      - alert: LitefsPyApplicationNoStandby
        expr: max by (cluster, subject) (litefs_py_problems{kind="no_standby", planned="false"})
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "No other machine could take {{ $labels.subject }} over."
          description: Start its guard on a second machine, or undrain or upgrade that machine.
      - alert: LitefsPyDiskFull
        expr: max by (cluster, subject) (litefs_py_problems{kind="disk_low", planned="false"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.subject }} is nearly full."
          description: A full disk refuses writes, and stops the node at its own checkpoint.
      - alert: LitefsPyCertificateEnds
        expr: max by (cluster, subject) (litefs_py_problems{kind="certificate_expiring", planned="false"})
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.subject }} ends soon, or has ended."
          description: A node whose certificate has ended cannot join the others.
      - alert: LitefsPyFiles
        expr: max by (cluster, subject) (litefs_py_problems{kind="descriptors_low", planned="false"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has most of the files open that it may."
          description: A node that cannot open a file of its log stops. LimitNOFILE, or fewer strangers.
