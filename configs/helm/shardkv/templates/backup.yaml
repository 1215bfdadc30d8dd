{{- if .Values.backup.location }}
apiVersion: batch/v1
kind: CronJob
metadata: {name: {{ .Release.Name }}-backup, labels: {{ include "shardkv.labels" (list . "backup") }}}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata: {labels: {{ include "shardkv.labels" (list . "backup") }}}
        spec:
          restartPolicy: Never
          {{- include "shardkv.pod" . | nindent 10 }}
            {{- with .Values.backup.claimName }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
          containers:
            - name: backup
              command:
                - sh
                - -c
                - shardkv backup create "$LOCATION" && shardkv backup prune "$LOCATION" --keep {{ int .Values.backup.keep }}
              env:
                - {name: LOCATION, value: {{ .Values.backup.location | quote }}}
                {{- include "shardkv.ownerVariables" . | nindent 16 }}
              {{- with .Values.backup.envSecretName }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              {{- include "shardkv.container" . | nindent 14 }}
                {{- if .Values.backup.claimName }}
                - {name: backups, mountPath: /backups}
                {{- end }}
{{- end }}
