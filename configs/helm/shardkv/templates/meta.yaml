{{ include "shardkv.statefulSet" (list . "meta") }}
  replicas: 3
  {{- include "shardkv.claim" .Values.meta | nindent 2 }}

{{- define "shardkv.metaContainers" -}}
{{- $domain := include "shardkv.metaDomain" . }}
{{- $pod := printf "%s-meta" .Release.Name -}}
- name: meta
  command: [shardkv, meta, run]
  resources: {{ toJson .Values.meta.resources }}
  {{- include "shardkv.server" (list . 7401) | nindent 2 }}
- name: etcd
  command:
    - sh
    - -c
    # The address of a new pod may not be in DNS yet. Peers still need a certificate from etcd's CA.
    # The flag for that has had two names.
    - |
      case `etcd --version` in "etcd Version: 3."[45].*) stage=experimental- ;; esac
      exec etcd "$@" --${stage}peer-skip-client-san-verification
    - etcd
    - --name=$(POD_NAME)
    - --data-dir=/var/lib/shardkv/etcd
    - --listen-client-urls=https://0.0.0.0:7379
    - --listen-peer-urls=https://0.0.0.0:7380
    - --listen-metrics-urls=http://0.0.0.0:7381
    - --advertise-client-urls=https://$(POD_NAME).{{ $domain }}:7379
    - --initial-advertise-peer-urls=https://$(POD_NAME).{{ $domain }}:7380
    - --initial-cluster={{ range until 3 }}{{ if . }},{{ end }}{{ $pod }}-{{ . }}=https://{{ $pod }}-{{ . }}.{{ $domain }}:7380{{ end }}
    - --initial-cluster-token={{ $domain }}
    - --auto-compaction-retention=1h
    - --pre-vote=true
    - --logger=zap
    # With client certificates, etcd 3.4 logs a warning for every HTTP request.
    - --log-level=error
    {{- range list "" "peer-" }}
    - --{{ . }}client-cert-auth
    - --{{ . }}trusted-ca-file=/etc/shardkv/credentials/etcd-ca.pem
    - --{{ . }}cert-file=/etc/shardkv/credentials/etcd-cert.pem
    - --{{ . }}key-file=/etc/shardkv/credentials/etcd-key.pem
    {{- end }}
  env:
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    # From the ConfigMap, so that a change restarts no member.
    - name: ETCD_INITIAL_CLUSTER_STATE
      valueFrom: {configMapKeyRef: {name: {{ .Release.Name | quote }}, key: etcd-state}}
    - {name: ETCDCTL_ENDPOINTS, value: "https://localhost:7379"}
    - {name: ETCDCTL_CACERT, value: /etc/shardkv/credentials/etcd-ca.pem}
    - {name: ETCDCTL_CERT, value: /etc/shardkv/credentials/etcd-cert.pem}
    - {name: ETCDCTL_KEY, value: /etc/shardkv/credentials/etcd-key.pem}
  readinessProbe:
    httpGet: {path: /health, port: 7381}
    # Cluster DNS may give out the pod's old address for this long. Until then, a rollout must not stop the next one.
    initialDelaySeconds: 30
    periodSeconds: 2
    timeoutSeconds: 5
  resources: {{ toJson .Values.meta.resources }}
  {{- include "shardkv.container" . | nindent 2 }}
    - {name: data, mountPath: /var/lib/shardkv}
{{- end }}
