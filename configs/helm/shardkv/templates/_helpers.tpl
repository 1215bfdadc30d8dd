{{/* Templates that take a list get the root context first. */}}

{{- define "shardkv.labels" -}}
{app.kubernetes.io/name: shardkv, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* "true" if a setting is on, else nothing. Takes its name and value, which --set-string passes as a string. */}}
{{- define "shardkv.isOn" -}}
{{- $value := lower (toString (last .)) }}
{{- if has $value (list "true" "yes" "on" "1") }}true
{{- else if not (has $value (list "false" "no" "off" "0" "" "<nil>")) }}{{ fail (printf "%s must be true or false, not %q." (first .) $value) }}
{{- end }}
{{- end }}

{{/* With --reuse-values, a release from before this setting lacks it. */}}
{{- define "shardkv.nodesPerPod" -}}
{{- $text := toString (dig "perPod" 1 .Values.nodes) }}
{{- if or (not (regexMatch "^[1-9][0-9]?$" $text)) (gt (int $text) 64) }}{{ fail (printf "nodes.perPod must be from 1 to 64, not %q." $text) }}{{ end }}
{{- $text }}
{{- end }}

{{/* Takes a port. The further nodes of a pod have the ports after 7402, and names that end in -2, -3, and so on. */}}
{{- define "shardkv.suffix" -}}
{{- if gt . 7402 }}-{{ sub . 7401 }}{{ end }}
{{- end }}

{{- define "shardkv.metaDomain" -}}
{{ .Release.Name }}-meta.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The addresses of the metadata pods, with a port. */}}
{{- define "shardkv.metaPods" -}}
{{- range until 3 }}{{ if . }},{{ end }}{{ (first $).Release.Name }}-meta-{{ . }}.{{ include "shardkv.metaDomain" (first $) }}:{{ last $ }}{{ end }}
{{- end }}

{{/* It ends inside the list of volumes. */}}
{{- define "shardkv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: 60
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  # Never change the user: a node refuses the directory of another one.
  runAsUser: 7400
  runAsGroup: 7400
  fsGroup: 7400
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
volumes:
  - name: credentials
    secret: {secretName: {{ .Values.secretName | default .Release.Name | quote }}, defaultMode: 0440}
  - name: config
    configMap: {name: {{ .Release.Name | quote }}}
  - name: tmp
    emptyDir: {}
{{- end }}

{{/* It ends inside the list of mounts. */}}
{{- define "shardkv.container" -}}
image: {{ required "Set `image` to an image built from configs/Dockerfile." .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: credentials, mountPath: /etc/shardkv/credentials, readOnly: true}
  - {name: config, mountPath: /etc/shardkv/config, readOnly: true}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{/* A node, router or metadata process on a port. No liveness probe: it would kill processes that are only busy. */}}
{{- define "shardkv.server" -}}
args:
  - --name=$(POD_NAME){{ include "shardkv.suffix" (last .) }}
  - "--bind={{ (first .).Values.bind }}"
  - --port={{ last . }}
  # Not the pod's DNS name, which may resolve to its old address for a while.
  - --advertise=$(POD_IP)
  - --config=/etc/shardkv/config/shardkv.toml
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: SHARDKV_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  # Kubernetes 1.35 copies this label from the machine to the pod. Without it, the variable is empty.
  - {name: SHARDKV_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
  {{- if ge (last .) 7402 }}
  # Without a request it is 0, which means no limit.
  - {name: SHARDKV_NODE_MEMORY_BYTES, valueFrom: {resourceFieldRef: {resource: requests.memory}}}
  # Most of terminationGracePeriodSeconds. A handover needs the metadata pods, which an upgrade restarts too.
  - {name: SHARDKV_NODE_HANDOVER_SECONDS, value: "45"}
  {{- end }}
  {{- include "shardkv.ownerVariables" (first .) | nindent 2 }}
ports:
  - {name: shardkv{{ include "shardkv.suffix" (last .) }}, containerPort: {{ last . }}}
readinessProbe:
  httpGet: {path: /ready, port: {{ last . }}}
  periodSeconds: 2
  # In place of minReadySeconds, which some versions of Kubernetes ignore in a parallel StatefulSet.
  successThreshold: 3
  timeoutSeconds: 5
{{ include "shardkv.container" (first .) }}
{{- end }}

{{/* With these, `shardkv` commands in a pod act as the owner of the cluster. */}}
{{- define "shardkv.ownerVariables" -}}
- {name: SHARDKV_ROUTER, value: "{{ .Release.Name }}.{{ .Release.Namespace }}.svc:7400"}
- {name: SHARDKV_CA_FILE, value: /etc/shardkv/credentials/ca.pem}
- {name: SHARDKV_SECRET_FILE, value: /etc/shardkv/credentials/secret}
{{- end }}

{{/* Not a variable, which an image without encryption would ignore. */}}
{{- define "shardkv.backupKeyOption" -}}
{{- if .Values.backup.keySecretName }}--key-file=/etc/shardkv/backup-key/key{{ end }}
{{- end }}

{{/* The Service, disruption budget and start of a StatefulSet, up to its number of replicas. */}}
{{- define "shardkv.statefulSet" -}}
{{- $root := first . }}
{{- $name := printf "%s-%s" $root.Release.Name (last .) }}
{{- $labels := include "shardkv.labels" . -}}
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
  # Tells upgrade-check.yaml whether an upgrade restarts the pods.
  annotations: {checksum/pod: {{ include "shardkv.podTemplate" . | sha256sum | quote }}}
spec:
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- include "shardkv.podTemplate" . | nindent 4 }}
{{- end }}

{{- define "shardkv.podTemplate" -}}
{{- $root := first . }}
{{- $labels := include "shardkv.labels" . -}}
metadata:
  labels: {{ $labels }}
  annotations: {checksum/config: {{ sha256sum $root.Values.config | quote }}}
spec:
  affinity:
    podAntiAffinity:
      {{- $term := printf "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: %s}}" $labels }}
      {{- if and (eq $root.Values.antiAffinity "required") (ne (last .) "router") }}
      requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
      {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ eq (toString $root.Values.zoneSpread) "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
      labelSelector: {matchLabels: {{ $labels }}}
  {{- include "shardkv.pod" $root | nindent 2 }}
  containers:
    {{- include (printf "shardkv.%sContainers" (last .)) $root | nindent 4 }}
{{- end }}

{{- define "shardkv.claim" -}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ .storage | quote }}}}
      {{- with .storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}
