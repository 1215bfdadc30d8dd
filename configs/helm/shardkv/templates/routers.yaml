{{- /* Not a Deployment: the cluster expects a router to return under its name. */ -}}
{{ include "shardkv.statefulSet" (list . "router") }}
  replicas: {{ int .Values.routers.count }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ .Release.Name | quote }}, labels: {{ include "shardkv.labels" (list . "router") }}}
spec:
  type: {{ .Values.routers.serviceType }}
  selector: {{ include "shardkv.labels" (list . "router") }}
  ports:
    - {name: shardkv, port: 7400}

{{- define "shardkv.routerContainers" -}}
- name: router
  command: [shardkv, router, run, "--meta={{ include "shardkv.metaPods" (list . 7401) }}"]
  # The Service sends new connections here until every machine has learned that the pod is stopping.
  lifecycle: {preStop: {sleep: {seconds: 10}}}
  resources: {{ toJson .Values.routers.resources }}
  {{- include "shardkv.server" (list . 7400) | nindent 2 }}
{{- end }}
