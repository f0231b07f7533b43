# Prometheus rules for aiodlock. Install the whole file.
# "Logs, metrics and traces" in the documentation explains each alert.
groups:
  - name: aiodlock
    rules:
      # A counter is not exported until it has counted an event, so increase() misses the first one. The `unless`
      # clauses of the rules for counters therefore also fire when a new counter appears.
      - alert: LockLeaseLost
        # Leases that are lost with the reason "closed" are normal during deployments.
        expr: |
          sum by (job, namespace, aiodlock_lock_name, aiodlock_lock_lost_reason) (
            increase(aiodlock_lock_lost_total{aiodlock_lock_lost_reason!="closed"}[10m]) > 0
            or (
              aiodlock_lock_lost_total{aiodlock_lock_lost_reason!="closed"}
              unless last_over_time(aiodlock_lock_lost_total[2m] offset 10m)
            )
          )
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} lost a lease ({{ $labels.aiodlock_lock_lost_reason }})"

      - alert: LockAcquisitionsFailing
        expr: |
          sum by (job, namespace, aiodlock_lock_outcome) (
            increase(aiodlock_lock_wait_duration_seconds_count{aiodlock_lock_outcome=~"unreachable|error"}[10m]) > 0
            or (
              aiodlock_lock_wait_duration_seconds_count{aiodlock_lock_outcome=~"unreachable|error"}
              unless last_over_time(aiodlock_lock_wait_duration_seconds_count[2m] offset 10m)
            )
          )
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} failed to acquire a lock ({{ $labels.aiodlock_lock_outcome }})"

      - alert: LockWaitsAreLong
        # A job waits for its next run, and a standby waits until the leader leaves.
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, aiodlock_lock_name, le) (
            rate(aiodlock_lock_wait_duration_seconds_bucket{
              aiodlock_lock_outcome=~"acquired|timeout", aiodlock_lock_kind!~"election|job"
            }[5m])
          )) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1% of lock waits in {{ $labels.job }} take over 5 s"

      - alert: LockHeldTooLong
        expr: max by (job, namespace, aiodlock_lock_name) (aiodlock_lock_oldest_hold_age_seconds) > 600
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has held a lock for over 10 minutes"

      - alert: LockJobFailing
        expr: |
          sum by (job, namespace, aiodlock_lock_name, error_type) (
            increase(aiodlock_job_failures_total[10m]) > 0
            or (
              aiodlock_job_failures_total
              unless last_over_time(aiodlock_job_failures_total[2m] offset 10m)
            )
          )
        labels:
          severity: warning
        annotations:
          summary: "A job in {{ $labels.job }} failed with {{ $labels.error_type }}"

      # LockJobOverdue and LockJobGone need the five records below. Without them, both alerts load but never fire.
      - record: aiodlock:job_schedule:present
        # An instance that keeps crashing can be down for several minutes at a time.
        expr: group by (job, namespace, aiodlock_job_name, aiodlock_job_schedule) (last_over_time(aiodlock_job_due_time_seconds[8m]))

      - record: aiodlock:job_kept_previous_due_time:seconds
        # The last result of the next rule, even if Prometheus was down. It is kept until it is a week old.
        expr: |
          (
            aiodlock:job_kept_due_time:seconds
            or on (job, namespace, aiodlock_job_name) last_over_time(aiodlock:job_kept_due_time:seconds[6h])
          ) > time() - 7 * 86400

      - record: aiodlock:job_kept_due_time:seconds
        # A success advances this time, but a restart does not. It is dropped when another schedule replaces its own.
        expr: |
          max by (job, namespace, aiodlock_job_name, aiodlock_job_schedule) (
            aiodlock_job_due_time_seconds{aiodlock_job_has_succeeded="true"}
          )
          or (aiodlock:job_kept_previous_due_time:seconds and aiodlock:job_schedule:present)
          or (aiodlock:job_kept_previous_due_time:seconds unless on (job, namespace, aiodlock_job_name) aiodlock:job_schedule:present)
          or min by (job, namespace, aiodlock_job_name, aiodlock_job_schedule) (aiodlock_job_due_time_seconds)

      - record: aiodlock:job_due_time:seconds
        # During a deployment, a job can have two schedules.
        expr: max by (job, namespace, aiodlock_job_name) (aiodlock:job_kept_due_time:seconds)

      - record: aiodlock:job_allowance:seconds
        expr: max by (job, namespace, aiodlock_job_name) (aiodlock_job_allowance_seconds)

      - alert: LockJobOverdue
        expr: |
          time() - aiodlock:job_due_time:seconds > 300
          and on (job, namespace, aiodlock_job_name) aiodlock:job_schedule:present
          unless time() - aiodlock:job_due_time:seconds < aiodlock:job_allowance:seconds
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Job {{ $labels.aiodlock_job_name }} of {{ $labels.job }} is due, but has not succeeded"

      - alert: LockJobGone
        expr: |
          time() - aiodlock:job_due_time:seconds > 300
          unless on (job, namespace, aiodlock_job_name) aiodlock:job_schedule:present
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.aiodlock_job_name }} of {{ $labels.job }} is due, but no instance has it"
