# Scrapes a cluster that was started with `shardkv cluster up --web`:
#
#   shardkv user add prometheus | install -m 600 /dev/stdin configs/monitoring/shardkv-token
#   shardkv user grant prometheus monitor
#   prometheus --config.file configs/monitoring/prometheus.yml
#
# The account of Prometheus must be able to read shardkv-token. See docs/monitoring.md.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # One job for each cluster. The alerts expect its name to start with "shardkv".
  - job_name: shardkv
    # With a web process on each machine, list all of them, and let each report only the processes of its machine:
    # params: {local: ["1"]}
    static_configs:
      - targets: ["127.0.0.1:7480"]
    basic_auth: {username: prometheus, password_file: shardkv-token}
    # With TLS, as in Kubernetes and after `shardkv host up`:
    # scheme: https
    # tls_config: {ca_file: ca.pem}
