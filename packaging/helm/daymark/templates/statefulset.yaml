{{- $name := include "daymark.name" . }}
{{- $members := set (include "daymark.selector" . | fromYaml) "app.kubernetes.io/component" "member" }}
{{- $pod := include "daymark.memberPod" (list . "member") }}
{{- $podHash := fromYaml $pod | toJson | sha256sum }}
{{- include "daymark.keepQuorum" (list . $podHash) }}
# These are not in the pods, so that scaling or a recovery restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-first-start
  labels: {{- include "daymark.labels" . | nindent 4 }}
data:
  ETCD_INITIAL_CLUSTER: {{ include "daymark.initialCluster" . | quote }}
  ETCD_INITIAL_CLUSTER_STATE: {{ .Values.clusterState }}
  # With the replicas, because no cluster is founded while one of them has data.
  ETCDCTL_ENDPOINTS: "{{ include "daymark.endpoints" . }}
    {{- range $index := until (int (.Values.readReplicas).count) -}}
    ,{{ include "daymark.scheme" $ }}://{{ $name }}-read-{{ $index }}.{{ include "daymark.replicaDomain" $ }}:2379
    {{- end }}"
  {{- with (.Values.recovery).pod }}
  {{- if not (contains (printf ",%s=" .) (printf ",%s" (include "daymark.initialCluster" $))) }}
  {{- fail (printf "recovery.pod must be empty or the pod of a voter, such as %s-0" $name) }}
  {{- end }}
  {{- if not $.Values.recovery.id }}{{ fail "recovery.pod needs a recovery.id that was not used before" }}{{ end }}
  DAYMARK_RECOVER: {{ . }}/{{ int64 $.Values.recovery.id }}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
  annotations:
    # Tells the next upgrade whether it restarts the members.
    daymark/pod-hash: {{ quote $podHash }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ if include "daymark.restoring" . }}0{{ else }}{{ int .Values.replicas }}{{ end }}
  # No member is ready without a majority, so they have to start together. Updates still go one by one.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "daymark.selector" . | nindent 6 }}
      app.kubernetes.io/component: member
  template: {{- $pod | nindent 4 }}
  {{- include "daymark.volumeClaims" . | nindent 2 }}
{{- if ge (int .Values.replicas) 3 }}
---
# With fewer members no pod can go without the quorum, and a budget would only keep nodes from being drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "daymark.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $members }}
{{- end }}
