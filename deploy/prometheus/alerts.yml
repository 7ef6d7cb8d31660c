# Alert rules for Higuma. List this file under `rule_files` in prometheus.yml.
# The thresholds of 30 and 7 days match the warnings of `higuma inspect`. See docs/operations/monitoring.md.
groups:
- name: higuma-credentials
  rules:
  - alert: HigumaCAExpiresSoon
    expr: higuma_credential_expiry_timestamp_seconds{kind=~"mesh_ca|zone_ca|control_plane_ca"} - time() < 30 * 86400
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.kind }} {{ $labels.name }} expires in {{ $value | humanizeDuration }}. `higuma inspect zones` explains how to replace it.'
  - alert: HigumaCertificateExpiresSoon
    expr: higuma_credential_expiry_timestamp_seconds{kind=~"control_plane_certificate|client_certificate"} - time() < 7 * 86400
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.kind }} {{ $labels.name }} expires in {{ $value | humanizeDuration }}. Replace the file.'
  - alert: HigumaTokenExpiresSoon
    expr: higuma_credential_expiry_timestamp_seconds{kind=~"dataplane_token|zone_token|user_token|token"} - time() < 7 * 86400
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.kind }} {{ $labels.name }} expires in {{ $value | humanizeDuration }}. Replace it using `higuma generate`.'
  # Workload certificates are renewed with a fifth of their lifetime left. Lower the threshold for lifetimes under an hour.
  - alert: HigumaWorkloadCertificateNotRenewed
    expr: higuma_credential_expiry_timestamp_seconds{kind="workload_certificate"} - time() < 600
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.kind }} {{ $labels.name }} expires in {{ $value | humanizeDuration }}. Check that the proxy reaches its zone.'
  - alert: HigumaCredentialExpired
    expr: higuma_credential_expiry_timestamp_seconds{kind!="user_token"} - time() <= 0
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.kind }} {{ $labels.name }} has expired.'
  - alert: HigumaTLSFilesRejected
    expr: higuma_tls_files_refused == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} cannot use its new TLS files and still uses the old ones. See its log.'
- name: higuma-cluster
  rules:
  - alert: HigumaMemberUnhealthy
    expr: higuma_store_member_healthy == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'Node {{ $labels.member }} cannot help to commit writes. `higuma cluster status` says why.'
