{{- /* `helm upgrade --reuse-values` from an earlier chart has no such section. */}}
{{- $standby := .Values.standby | default dict }}
{{- if $standby.location }}
{{- $labels := include "shardkv.labels" (list . "standby") }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ .Release.Name }}-standby, labels: {{ $labels }}}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- with $standby.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- include "shardkv.pod" . | nindent 6 }}
        {{- with $standby.keySecretName }}
        - {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- with $standby.claimName }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
      containers:
        - name: standby
          command: [shardkv, standby, run, {{ quote $standby.location }}]
          env:
            {{- include "shardkv.ownerVariables" . | nindent 12 }}
            {{- if $standby.keySecretName }}
            # As a variable, it also serves the commands of `kubectl exec`.
            - {name: SHARDKV_BACKUP_KEY_FILE, value: /etc/shardkv/backup-key/key}
            {{- end }}
          {{- with $standby.envSecretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          {{- include "shardkv.container" . | nindent 10 }}
            {{- if $standby.keySecretName }}
            - {name: backup-key, mountPath: /etc/shardkv/backup-key, readOnly: true}
            {{- end }}
            {{- if $standby.claimName }}
            - {name: backups, mountPath: /backups}
            {{- end }}
{{- end }}
