# Tests for `promtool test rules`. Each alert must fire for the host "faulty", and not for the host "sound".
rule_files: [arctic-alerts.yml]
tests:
  - name: ArcticAgentDown
    interval: 1m
    input_series:
      - { series: 'up{instance="faulty",job="arctic"}', values: 0+0x30 }
      - { series: 'up{instance="sound",job="arctic"}', values: 1x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticAgentDown",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticPeerDown
    interval: 1m
    input_series:
      - { series: 'arctic_peer_up{instance="faulty"}', values: 0+0x30 }
      - { series: 'arctic_peer_up{instance="sound"}', values: 1x29 0 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticPeerDown",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticInlineFailed
    interval: 1m
    input_series:
      - { series: 'arctic_inline_state{instance="faulty",state="failed"}', values: 1x30 }
      - { series: 'arctic_inline_state{instance="sound",state="bypassed"}', values: 1x29 0 }
      - { series: 'arctic_inline_state{instance="sound",state="failed"}', values: 0+0x29 1 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticInlineFailed",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticInlinePaused
    interval: 1m
    input_series:
      - { series: 'arctic_inline_state{instance="faulty",state="paused"}', values: 1x30 }
      - { series: 'arctic_inline_state{instance="sound",state="paused"}', values: 0+0x20 1x9 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticInlinePaused",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticClientsRefused
    interval: 1m
    input_series:
      - { series: 'arctic_service_refusals_total{instance="faulty"}', values: 0+5x30 }
      - { series: 'arctic_service_refusals_total{instance="sound"}', values: 0+1x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticClientsRefused",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticServiceAtItsLimit
    interval: 1m
    input_series:
      - { series: 'arctic_service_bytes_total{instance="faulty",direction="to_target"}', values: 0+5700x30 }
      - { series: 'arctic_service_bytes_total{instance="sound",direction="to_target"}', values: 0+5700x30 }
      - { series: 'arctic_service_limit_bps{instance="faulty"}', values: 800x30 }
      - { series: 'arctic_service_limit_bps{instance="sound"}', values: 0+0x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticServiceAtItsLimit",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticTunnelDropsPackets
    interval: 1m
    input_series:
      - { series: 'arctic_tunnel_dropped_packets_total{instance="faulty"}', values: 0+6x30 }
      - { series: 'arctic_tunnel_dropped_packets_total{instance="sound"}', values: 0+4x30 }
      - { series: 'arctic_tunnel_packets_total{instance="faulty"}', values: 0+100x30 }
      - { series: 'arctic_tunnel_packets_total{instance="sound"}', values: 0+100x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticTunnelDropsPackets",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticClusterApart
    interval: 1m
    input_series:
      - { series: 'arctic_gossip_converged{instance="faulty"}', values: 0+0x30 }
      - { series: 'arctic_gossip_converged{instance="sound"}', values: 1x27 0+0x2 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticClusterApart",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticNotApplied
    interval: 1m
    input_series:
      - { series: 'arctic_reconcile_last_success_timestamp_seconds{instance="faulty"}', values: 0+0x30 }
      - { series: 'arctic_reconcile_last_success_timestamp_seconds{instance="sound"}', values: 0+60x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticNotApplied",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticRulesRemoved
    interval: 1m
    input_series:
      - { series: 'arctic_drift_repairs_total{instance="faulty"}', values: 0+1x30 }
      - { series: 'arctic_drift_repairs_total{instance="sound"}', values: 0+0x15 2x14 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticRulesRemoved",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticLicenseEnds
    interval: 1m
    input_series:
      - { series: 'arctic_license_expires_seconds{instance="faulty"}', values: 2500000x30 }
      - { series: 'arctic_license_expires_seconds{instance="sound"}', values: 2700000x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticLicenseEnds",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticUplinkDown
    interval: 1m
    input_series:
      - { series: 'arctic_uplink_up{instance="faulty"}', values: 0+0x30 }
      - { series: 'arctic_uplink_up{instance="sound"}', values: 1x29 0 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticUplinkDown",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticUplinkDegraded
    interval: 1m
    input_series:
      - { series: 'arctic_uplink_degraded{instance="faulty"}', values: 1x30 }
      - { series: 'arctic_uplink_degraded{instance="sound"}', values: 0+0x27 1x2 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticUplinkDegraded",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticAllowanceLow
    interval: 1m
    input_series:
      - { series: 'arctic_uplink_used_bytes{instance="faulty"}', values: 81x30 }
      - { series: 'arctic_uplink_used_bytes{instance="sound"}', values: 79x30 }
      - { series: 'arctic_uplink_allowance_bytes{instance="faulty"}', values: 100x30 }
      - { series: 'arctic_uplink_allowance_bytes{instance="sound"}', values: 100x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticAllowanceLow",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticPathLosesPackets
    interval: 1m
    input_series:
      - { series: 'arctic_peer_loss_ratio{instance="faulty"}', values: 0.25x30 }
      - { series: 'arctic_peer_loss_ratio{instance="sound"}', values: 0.15x28 0.5x1 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticPathLosesPackets",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticDelayUnderLoad
    interval: 1m
    input_series:
      - { series: 'arctic_peer_queue_delay_seconds{instance="faulty"}', values: 0.2x30 }
      - { series: 'arctic_peer_queue_delay_seconds{instance="sound"}', values: 0.02x25 0.2x4 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticDelayUnderLoad",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticCertificateEnds
    interval: 1m
    input_series:
      - { series: 'arctic_certificate_expires_seconds{instance="faulty"}', values: 1000000x30 }
      - { series: 'arctic_certificate_expires_seconds{instance="sound"}', values: 200000x30 }
      - { series: 'arctic_certificate_lifetime_seconds{instance="faulty"}', values: 7776000x30 }
      - { series: 'arctic_certificate_lifetime_seconds{instance="sound"}', values: 518400x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticCertificateEnds",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticClockWrong
    interval: 1m
    input_series:
      - { series: 'arctic_peer_clock_offset_seconds{instance="sound",name="faulty"}', values: -20x30 }
      - { series: 'arctic_peer_clock_offset_seconds{instance="oslo",name="faulty"}', values: -20x30 }
      - { series: 'arctic_peer_clock_offset_seconds{instance="faulty",name="sound"}', values: 20x30 }
      - { series: 'arctic_peer_clock_offset_seconds{instance="oslo",name="sound"}', values: 1x30 }
      - { series: 'arctic_peer_clock_offset_seconds{instance="lima",name="sound"}', values: 1x30 }
    promql_expr_test:
      - expr: count by (name) (ALERTS{alertname="ArcticClockWrong",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{name="faulty"}', value: 1 }]
  - name: ArcticDiskFull
    interval: 1m
    input_series:
      - { series: 'arctic_disk_free_bytes{instance="faulty"}', values: 0+0x30 }
      - { series: 'arctic_disk_free_bytes{instance="sound"}', values: 200000000x30 }
      - { series: 'arctic_disk_size_bytes{instance="faulty"}', values: 100000000x30 }
      - { series: 'arctic_disk_size_bytes{instance="router"}', values: 100000000x30 }
      - { series: 'arctic_disk_free_bytes{instance="router"}', values: 60000000x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticDiskFull",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
  - name: ArcticCheckFails
    interval: 1m
    input_series:
      - { series: 'arctic_problems{instance="faulty",severity="fail"}', values: 1x30 }
      - { series: 'arctic_problems{instance="sound",severity="fail"}', values: 0+0x30 }
      - { series: 'arctic_problems{instance="faulty",severity="warn"}', values: 0+0x30 }
      - { series: 'arctic_problems{instance="sound",severity="warn"}', values: 3x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ArcticCheckFails",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{instance="faulty"}', value: 1 }]
