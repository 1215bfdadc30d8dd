{{- $nodes := .Values.nodes }}
{{- $hooks := dict "check" "pre-upgrade,pre-rollback" "finish" "post-upgrade,post-rollback" }}
{{- $perPod := int (include "shardkv.nodesPerPod" .) }}
{{- if gt $perPod 1 }}{{ $_ := set $hooks "install" "post-install" }}{{ end }}
{{- if .Values.config }}{{ $_ := set $hooks "config" "pre-upgrade" }}{{ end }}
{{- range $name, $step := dict "readLeases" "leases" "gatherPrimaries" "gather" }}
{{- $value := lower (toString (index $.Values $name)) }}
{{- if has $value (list "true" "false") }}
{{- $_ := set $hooks (printf "%s-%s" $step (ternary "on" "off" (eq $value "true"))) "post-install,post-upgrade,post-rollback" }}
{{- else if not (has $value (list "" "<nil>")) }}
{{- fail (printf "%s must be true or false" $name) }}
{{- end }}
{{- end }}
{{- /* The check needs a running cluster. An upgrade that drops no node skips it, since it may be the repair. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-node" .Release.Name) }}
{{- if and (eq (int (dig "ordinals" "start" 0 .spec)) (int $nodes.first)) (le (int .spec.replicas) (int $nodes.count)) (le (len .spec.template.spec.containers) $perPod) }}
{{- $_ := set $hooks "check" "pre-rollback" }}
{{- end }}
{{- /* The job cannot tell that nodes are new, once automatic balance has given them shards. */}}
{{- if lt (len .spec.template.spec.containers) $perPod }}
{{- $_ := set $hooks "widen" $hooks.finish }}
{{- $_ := unset $hooks "finish" }}
{{- end }}
{{- end }}
{{- range $step, $events := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ $step }}
  labels: {{ include "shardkv.labels" (list $ "hook") }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata: {labels: {{ include "shardkv.labels" (list $ "hook") }}}
    spec:
      restartPolicy: Never
      {{- include "shardkv.pod" $ | nindent 6 }}
      containers:
        - name: {{ $step }}
          command: [shardkv, helm-hook, {{ $step }}, {{ $.Release.Name | quote }}]
          args: ["{{ int $nodes.first }}", "{{ int $nodes.count }}", "{{ int $.Values.routers.count }}", "{{ $perPod }}"]
          env:
            {{- include "shardkv.ownerVariables" $ | nindent 12 }}
            {{- if eq $step "config" }}
            {{- /* The mounted file is still that of the last revision. */}}
            - name: SHARDKV_NEW_CONFIG
              value: {{ index (include (print $.Template.BasePath "/config.yaml") $ | fromYaml) "data" "shardkv.toml" | quote }}
            {{- end }}
          {{- include "shardkv.container" $ | nindent 10 }}
{{- end }}
