{{ include "shardkv.statefulSet" (list . "node") }}
  replicas: {{ int .Values.nodes.count }}
  ordinals: {start: {{ int .Values.nodes.first }}}
  {{- include "shardkv.claim" .Values.nodes | nindent 2 }}

{{- define "shardkv.nodeContainers" -}}
- name: node
  command:
    - shardkv
    - node
    - run
    - --meta={{ include "shardkv.metaPods" (list . 7401) }}
    - --host=$(MACHINE)
    # A subdirectory, which the node can make private. The volume itself belongs to root.
    - --data-dir=/var/lib/shardkv/node
  resources: {{ toJson .Values.nodes.resources }}
  {{- include "shardkv.server" (list . 7402) | nindent 2 }}
    - {name: data, mountPath: /var/lib/shardkv}
{{- end }}
