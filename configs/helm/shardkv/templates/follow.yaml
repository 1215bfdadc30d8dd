{{- if include "shardkv.isOn" (list "backup.follow" .Values.backup.follow) }}
{{- $labels := include "shardkv.labels" (list . "follow") }}
{{- /* With --reuse-values, a release from before this setting lacks it. */}}
{{- $pods := toString (dig "followPods" 1 .Values.backup) }}
{{- if not (regexMatch "^[1-9]$" $pods) }}{{ fail (printf "backup.followPods must be from 1 to 9, not %q." $pods) }}{{ end }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ .Release.Name }}-follow, labels: {{ $labels }}}
spec:
  # Only one may hold the lock of the location.
  replicas: {{ $pods }}
  strategy: {type: Recreate}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- if ne $pods "1" }}
      affinity:
        podAntiAffinity:
          {{- $term := printf "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: %s}}" $labels }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
          {{- end }}
      {{- end }}
      {{- with .Values.backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- include "shardkv.pod" . | nindent 6 }}
        {{- with .Values.backup.keySecretName }}
        - {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.backup.claimName }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
      containers:
        - name: follow
          command: [shardkv, backup, follow, {{ required "`backup.follow` needs `backup.location`." .Values.backup.location | quote }}{{ with .Values.backup.every }}, {{ printf "--every=%v" . | quote }}{{ end }}{{ with .Values.backup.clusterId }}, {{ printf "--cluster-id=%v" . | quote }}{{ end }}{{ if include "shardkv.isOn" (list "backup.rotateEnds" (dig "rotateEnds" false .Values.backup)) }}, --rotate-ends{{ end }}{{ with include "shardkv.backupKeyOption" . }}, {{ . }}{{ end }}{{ if ne $pods "1" }}, --wait-for-lock{{ end }}]
          env:
            {{- include "shardkv.ownerVariables" . | nindent 12 }}
          {{- with .Values.backup.envSecretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
          {{- include "shardkv.container" . | nindent 10 }}
            {{- if .Values.backup.keySecretName }}
            - {name: backup-key, mountPath: /etc/shardkv/backup-key, readOnly: true}
            {{- end }}
            {{- if .Values.backup.claimName }}
            - {name: backups, mountPath: /backups}
            {{- end }}
{{- end }}
