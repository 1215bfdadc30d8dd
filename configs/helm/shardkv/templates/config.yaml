{{- if lt (int .Values.nodes.count) 3 }}{{ fail "nodes.count must be at least 3, for three replicas." }}{{ end }}
{{- if not (has .Values.antiAffinity (list "required" "preferred")) }}{{ fail "antiAffinity must be required or preferred." }}{{ end }}
{{- if not (has (.Values.zoneSpread | default "preferred") (list "required" "preferred")) }}{{ fail "zoneSpread must be required or preferred." }}{{ end }}
{{- if gt (len .Release.Name) 40 }}{{ fail "The name of the release can have at most 40 characters." }}{{ end }}
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ .Release.Name | quote }}, labels: {{ include "shardkv.labels" (list . "config") }}}
data:
  etcd-state: {{ .Values.meta.etcdState | quote }}
  shardkv.toml: |
    [cluster]
    nodes = {{ mul (int .Values.nodes.count) (include "shardkv.nodesPerPod" .) }}
    replicas = 3
    shards = {{ int .Values.shards }}
    secret_file = "/etc/shardkv/credentials/secret"

    [metadata]
    store = "etcds://{{ include "shardkv.metaPods" (list . 7379) }}/default"
    ca_file = "/etc/shardkv/credentials/etcd-ca.pem"
    cert_file = "/etc/shardkv/credentials/etcd-cert.pem"
    key_file = "/etc/shardkv/credentials/etcd-key.pem"

    [tls]
    ca_file = "/etc/shardkv/credentials/ca.pem"
    cert_file = "/etc/shardkv/credentials/cert.pem"
    key_file = "/etc/shardkv/credentials/key.pem"

    [auth]
    required = true
    {{- .Values.config | nindent 4 }}
