# The services of docker-compose.yml are static targets, so they are reported as down when stopped.
# Those of full.yml are discovered through Docker's DNS while they run.
global: {scrape_interval: 5s}
rule_files: [/etc/prometheus/alerts.yml]
scrape_configs:
- job_name: global
  static_configs: [targets: ["global-1:5680", "global-2:5680", "global-3:5680"]]
  relabel_configs: &labels
  - {source_labels: [__address__], regex: "(.+):5680", target_label: node}
  - {source_labels: [__meta_dns_name], regex: "(.+)", target_label: node}
  - {source_labels: [node], regex: ".*(east|web|v1|gateway).*", target_label: zone, replacement: east}
  - {source_labels: [node], regex: ".*(west|billing|v2).*", target_label: zone, replacement: west}
- job_name: remote
  static_configs: [targets: ["remote-east:5680", "remote-west:5680"]]
  dns_sd_configs: [{type: A, port: 5680, names: [remote-west-2, remote-west-3]}]
  relabel_configs: *labels
- job_name: proxy
  static_configs: [targets: ["ingress-east:5680", "ingress-west:5680", "web:5680", "billing:5680"]]
  dns_sd_configs:
  - {type: A, port: 5680, names: [ingress-west-2, backend-v1, backend-v2, gateway, partner-web, partner-billing]}
  relabel_configs: *labels
- job_name: services
  dns_sd_configs: [{type: A, port: 5670, names: [web, billing, backend-v1, backend-v2, gateway]}]
