{{- if .Values.backup.location }}
{{- $share := toString (.Values.backup.verifyShare | default "") }}
{{- if not (regexMatch "^(daily/[1-9][0-9]{0,8})?$" $share) }}
{{- fail (printf "`backup.verifyShare` must be empty or such as daily/28, not %q." $share) }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata: {name: {{ .Release.Name }}-backup, labels: {{ include "shardkv.labels" (list . "backup") }}}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # Without it, one job that never ends would suppress all later ones.
      activeDeadlineSeconds: {{ int (.Values.backup.deadlineSeconds | default 82800) }}
      template:
        metadata: {labels: {{ include "shardkv.labels" (list . "backup") }}}
        spec:
          restartPolicy: Never
          {{- with .Values.backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- include "shardkv.pod" . | nindent 10 }}
            {{- with .Values.backup.keySecretName }}
            - {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
            {{- end }}
            {{- with .Values.backup.claimName }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
          containers:
            - name: backup
              command:
                - sh
                - -c
                - |
                  # As process 1, the shell must pass signals on, so that the command can free its lock.
                  trap 'kill $!; wait; exit 143' TERM INT
                  run() { shardkv backup "$@"{{ with include "shardkv.backupKeyOption" . }} {{ . }}{{ end }} & wait $!; }
                  run create "$LOCATION"{{ with .Values.backup.clusterId }} --cluster-id={{ toString . | squote }}{{ end }} || exit
                  {{- /* With --reuse-values, a release from before this setting lacks it. */}}
                  {{- if include "shardkv.isOn" (list "backup.verify" (dig "verify" true .Values.backup)) }}
                  run verify "$LOCATION" --repair{{ with $share }} --share={{ . }}{{ end }} || failed=$?
                  {{- else if $share }}
                  {{- fail "`backup.verifyShare` needs `backup.verify`." }}
                  {{- end }}
                  # Also after damage was found: prune waits by itself until the damaged backups are old enough to go.
                  run prune "$LOCATION" --keep {{ int .Values.backup.keep }} && exit ${failed:-0}
              env:
                - {name: LOCATION, value: {{ .Values.backup.location | quote }}}
                {{- include "shardkv.ownerVariables" . | nindent 16 }}
              {{- with .Values.backup.envSecretName }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              {{- include "shardkv.container" . | nindent 14 }}
                {{- if .Values.backup.keySecretName }}
                - {name: backup-key, mountPath: /etc/shardkv/backup-key, readOnly: true}
                {{- end }}
                {{- if .Values.backup.claimName }}
                - {name: backups, mountPath: /backups}
                {{- end }}
{{- end }}
