{{ include "shardkv.statefulSet" (list . "node") }}
  replicas: {{ int .Values.nodes.count }}
  ordinals: {start: {{ int .Values.nodes.first }}}
  {{- include "shardkv.claim" .Values.nodes | nindent 2 }}

{{- define "shardkv.nodeContainers" -}}
{{- range until (int (include "shardkv.nodesPerPod" .)) }}
{{- $port := add 7402 . }}
{{- $name := print "node" (include "shardkv.suffix" $port) }}
- name: {{ $name }}
  command:
    - shardkv
    - node
    - run
    - --meta={{ include "shardkv.metaPods" (list $ 7401) }}
    - --host=$(MACHINE)
    # A subdirectory, which the node can make private. The volume itself belongs to root.
    - --data-dir=/var/lib/shardkv/{{ $name }}
  resources: {{ toJson $.Values.nodes.resources }}
  {{- include "shardkv.server" (list $ $port) | nindent 2 }}
    - {name: data, mountPath: /var/lib/shardkv}
{{- end }}
{{- end }}
