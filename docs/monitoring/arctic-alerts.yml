# Prometheus alert rules for Arctic. List this file under `rule_files`.
# The `job` label below must match the name of the job that scrapes the agents in `scrape_configs`.
groups:
  - name: arctic
    rules:
      - alert: ArcticAgentDown
        expr: up{job="arctic"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The agent on {{ $labels.instance }} is not responding"
          fix: systemctl status arctic
      - alert: ArcticPeerDown
        expr: arctic_peer_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach peer {{ $labels.name }}"
          fix: arctic peers get {{ $labels.name }}
      - alert: ArcticInlineFailed
        # A server that is near, or has a direct route, uses the wire on purpose. Its state is "bypassed".
        expr: arctic_inline_state{state=~"failed|starting"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Traffic between {{ $labels.instance }} and {{ $labels.name }} travels in clear, without Arctic"
          fix: arctic status
      - alert: ArcticInlinePaused
        expr: arctic_inline_state{state="paused"} == 1
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Traffic between {{ $labels.instance }} and {{ $labels.name }} is paused, and travels in clear"
          fix: arctic status
      - alert: ArcticClientsRefused
        expr: increase(arctic_service_refusals_total[5m]) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.name }} is refusing connections"
          fix: arctic flows {{ $labels.name }} --state refused
      - alert: ArcticServiceAtItsLimit
        expr: 8 * rate(arctic_service_bytes_total[5m]) / ignoring(direction) group_left() (arctic_service_limit_bps > 0) > 0.9
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Service {{ $labels.name }} is using more than 90 % of its bandwidth limit"
          fix: arctic services update {{ $labels.name }} --bandwidth-limit RATE
      - alert: ArcticTunnelDropsPackets
        expr: rate(arctic_tunnel_dropped_packets_total[5m]) / (rate(arctic_tunnel_packets_total[5m]) > 0) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.name }} is dropping more than 5 % of its non-TCP packets"
          fix: arctic status
      - alert: ArcticClusterApart
        expr: arctic_gossip_converged == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not in sync with the rest of the cluster"
          fix: arctic cluster status
      - alert: ArcticNotApplied
        expr: time() - arctic_reconcile_last_success_timestamp_seconds > 300
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.reconciler }} reconciler on {{ $labels.instance }} has not applied its configuration for 5 minutes"
          fix: arctic health --readyz
      - alert: ArcticRulesRemoved
        expr: increase(arctic_drift_repairs_total[1h]) > 5
        labels: { severity: warning }
        annotations:
          summary: "Other software on {{ $labels.instance }} keeps changing or removing Arctic's kernel configuration"
          fix: arctic events --type drift.repaired
      - alert: ArcticLicenseEnds
        expr: arctic_license_expires_seconds < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The license expires in {{ $value | humanizeDuration }}"
          fix: arctic license status
      - alert: ArcticUplinkDown
        expr: arctic_uplink_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Uplink {{ $labels.uplink }} of {{ $labels.instance }} does not work"
          fix: arctic doctor --all
      - alert: ArcticUplinkDegraded
        expr: arctic_uplink_degraded == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Uplink {{ $labels.uplink }} of {{ $labels.instance }} flaps, loses packets or is throttled"
          fix: arctic doctor --all
      - alert: ArcticAllowanceLow
        expr: arctic_uplink_used_bytes / arctic_uplink_allowance_bytes > 0.8
        labels: { severity: warning }
        annotations:
          summary: "Uplink {{ $labels.uplink }} of {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its allowance"
          fix: arctic uplinks update --help
      - alert: ArcticPathLosesPackets
        # Arctic repairs lighter loss. `arctic doctor` reports it if it slows a service on the transport tcp.
        expr: arctic_peer_loss_ratio > 0.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The path from {{ $labels.instance }} to {{ $labels.name }} loses {{ $value | humanizePercentage }} of its packets"
          fix: arctic doctor --all
      - alert: ArcticDelayUnderLoad
        expr: arctic_peer_queue_delay_seconds > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Queues add {{ $value | humanizeDuration }} to the RTT from {{ $labels.instance }} to {{ $labels.name }}"
          fix: arctic top
      - alert: ArcticCertificateEnds
        expr: arctic_certificate_expires_seconds < clamp_max(arctic_certificate_lifetime_seconds / 4, 14 * 86400)
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} has expired or will soon"
          fix: arctic doctor --all
      - alert: ArcticClockWrong
        expr: abs(quantile by (job, name) (0.5, avg by (job, instance, name) (arctic_peer_clock_offset_seconds))) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.name }} is {{ $value | humanizeDuration }} off"
          fix: timedatectl
      - alert: ArcticDiskFull
        expr: >-
          arctic_disk_free_bytes < 128 * 1024 * 1024
          unless arctic_disk_free_bytes >= clamp_min(arctic_disk_size_bytes / 8, 16 * 1024 * 1024)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full or nearly so"
          fix: df -h
      - alert: ArcticCheckFails
        expr: sum without (severity) (arctic_problems{severity="fail"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A check fails on {{ $labels.instance }}"
          fix: arctic doctor --all
