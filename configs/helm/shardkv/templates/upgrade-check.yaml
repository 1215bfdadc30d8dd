{{- /*
Refuses an upgrade that restarts nodes or metadata pods while one of them is missing.

With podManagementPolicy Parallel, a rolling update goes from the highest number down, and waits only for the pods that
it has passed. It ignores disruption budgets. So a missing pod is harmless only if it is the first to be restarted.
This is no hook, because it must also work while the cluster or the new image does not.
*/}}
{{- $restarts := false }}
{{- $missing := list }}
{{- range $role, $wanted := dict "node" .Values.nodes "meta" (dict "first" 0 "count" 3) }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
  {{- $changes := ne (dig "annotations" "checksum/pod" "" .metadata) (include "shardkv.podTemplate" (list $ $role) | sha256sum) }}
  {{- $restarts = or $restarts $changes }}
  {{- /* Only the pods that exist now and stay. */}}
  {{- $start := int (dig "ordinals" "start" 0 .spec) }}
  {{- $stop := int (min (add $start .spec.replicas) (add $wanted.first $wanted.count)) }}
  {{- range $number := untilStep (int (max $start $wanted.first)) $stop 1 }}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $number) }}
    {{- $ready := false }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}{{ $ready = true }}{{ end }}
    {{- end }}
    {{- if not (or $ready (and $changes (eq (int (add1 $number)) $stop))) }}
      {{- $missing = append $missing (printf "%s-%d" $name $number) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- if and $restarts $missing (ne (int .Values.forceRevision) .Release.Revision) }}
{{- fail (printf "This upgrade restarts pods, but these are not ready: %s. It could stop a second replica or member of etcd. Repair them first, or accept an outage with --set forceRevision=%d." (join ", " $missing) .Release.Revision) }}
{{- end }}
