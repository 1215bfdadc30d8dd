"""`shardkv web`: a read-only status page and Prometheus metrics for a whole cluster. See docs/monitoring.md.

    process, login, app               the server and its routes
    collector                         takes a `ClusterSample` from the metadata and from every process
    queue_survey, queue_figures       count the jobs of the queues, and hide their names from some viewers
    client_survey                     fetches the busiest clients
    health, overview                  add this process's findings to a sample, and turn it into the JSON of the page
    exposition, metric_help           turn it into Prometheus metrics, and describe them

Invariants: no route changes the cluster. The names and labels of metrics are public; the JSON of the page is not.

A new metric is counted in shardkv/transport/serving/meter.py or by its process, written by exposition.py, and
described in metric_help.py. The tests are in tests/shardkv/servers/web/; those of the page need `chromium`.
"""
