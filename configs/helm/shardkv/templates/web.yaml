{{- if include "shardkv.isOn" (list "web.enabled" .Values.web.enabled) }}
{{- $labels := include "shardkv.labels" (list . "web") }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ .Release.Name }}-web, labels: {{ $labels }}}
spec:
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "shardkv.pod" . | nindent 6 }}
      containers:
        - name: web
          command: [shardkv, web, "--bind={{ .Values.bind }}", --config=/etc/shardkv/config/shardkv.toml]
          env:
            {{- include "shardkv.ownerVariables" . | nindent 12 }}
          ports:
            - {name: https, containerPort: 7480}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          {{- include "shardkv.container" . | nindent 10 }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ .Release.Name }}-web, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports:
    - {name: https, port: 7480}
{{- end }}
