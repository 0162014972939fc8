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
