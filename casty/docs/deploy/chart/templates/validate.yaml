{{- /* Refuses unsafe values. This file renders nothing. */}}
{{- $release := .Release.Name }}
{{- $replicas := int .Values.replicas }}

{{- /* Helm accepts names for which Kubernetes creates no Service or no pods. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $release) }}
  {{- fail (printf "the release name %q must start with a letter, and have no dots and at most 52 characters" $release) }}
{{- end }}
{{- range keys .Values.clients }}
  {{- if gt (len (print $release "-" .)) 63 }}
    {{- fail (printf "the name %s-%s exceeds 63 characters; shorten the release's or the client's name" $release .) }}
  {{- end }}
{{- end }}

{{- /* Claims show the cluster's size even after the StatefulSet was deleted or scaled by hand. */}}
{{- $surplus := list }}
{{- $isConfirmed := true }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  {{- $ordinal := .metadata.name | splitList "-" | last | atoi }}
  {{- $member := printf "%s-%d" $release $ordinal }}
  {{- if and (eq .metadata.name (print "data-" $member)) (ge $ordinal $replicas) }}
    {{- $surplus = append $surplus $member }}
    {{- $isConfirmed = and $isConfirmed (has $member $.Values.removedMembers) }}
  {{- end }}
{{- end }}
{{- if not $isConfirmed }}
  {{- $problem := printf "replicas=%d leaves out %s, so the cluster could lose its quorum." $replicas (join ", " $surplus) }}
  {{- $remove := printf "Raise replicas, or run `casty members remove %s` in the pod %s-0" (join " " $surplus) $release }}
  {{- $confirm := printf "and then confirm with --set 'removedMembers={%s}'" (join "," $surplus) }}
  {{- fail (cat $problem $remove $confirm) }}
{{- end }}

{{- /* A confirmation that stays in a values file must not cover the next time that the cluster shrinks. */}}
{{- range until $replicas }}
  {{- $member := printf "%s-%d" $release . }}
  {{- if has $member $.Values.removedMembers }}
    {{- fail (printf "replicas=%d includes %s; lower replicas, or take it out of removedMembers" $replicas $member) }}
  {{- end }}
{{- end }}

{{- range list "CASTY_NODE_ID" "CASTY_ADVERTISE" "CASTY_SEEDS" "CASTY_EXPECTED_CLUSTER_SIZE" "CASTY_JOIN_ONLY" }}
  {{- if hasKey $.Values.env . }}
    {{- fail (printf "the chart sets %s; remove it from env" .) }}
  {{- end }}
{{- end }}

{{- range list "CASTY_PERSISTENCE_DIR" "CASTY_HOST" "CASTY_PORT" "CASTY_HTTP" }}
  {{- if hasKey $.Values.env . }}
    {{- fail (printf "the chart's volumes and ports depend on the image's %s; remove it from env" .) }}
  {{- end }}
{{- end }}

{{- range list "ca" "node" "member" "formation" }}
  {{- if hasKey $.Values.clients . }}
    {{- fail (printf "the name of clients.%s is reserved; choose another" .) }}
  {{- end }}
{{- end }}

{{- if and .Values.dashboard.browse (not .Values.networkPolicy.enabled) }}
  {{- fail "dashboard.browse would show your data to every pod; turn it off, or set networkPolicy.enabled" }}
{{- end }}
