# Scrapes a cluster that was started with `shardkv cluster up --web`:
#
#   prometheus --config.file configs/monitoring/prometheus.yml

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
    # With TLS and users, as in Kubernetes and after `shardkv host up`, log in as a user with the right `monitor`:
    # scheme: https
    # tls_config: {ca_file: ca.pem}
    # basic_auth: {username: prometheus, password_file: token}
